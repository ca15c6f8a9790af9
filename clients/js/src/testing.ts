import { read, type Call, type CheckRequest, type Decision, type NodeResponse } from "./api.js";
import { Client, type ClientOptions } from "./client.js";
import { UnsentError } from "./error.js";
import type { Node } from "./region.js";

/** A request as a node would have received it. */
export type RecordedCheck = Pick<CheckRequest, "attributes" | "cost" | "costs" | "limits">;

export interface TestDenial {
  /** The name of the limit. Default: `test`. */
  limit?: string;
  /** Default: one minute. */
  retryAfterMs?: number;
}

/** A client for your application's tests. It needs no node, and admits every request until it is told otherwise. */
export class TestClient extends Client {
  /** The checks, reservations and reports so far, oldest first. */
  readonly checks: RecordedCheck[];
  private readonly node: TestNode;

  constructor({ onFailure, onError = () => {} }: Pick<ClientOptions, "onFailure" | "onError"> = {}) {
    const node = new TestNode();
    super({ onFailure, onError }, node);
    this.node = node;
    this.checks = node.checks;
  }

  /** Admits all further requests. */
  admit(): void {
    this.node.state = "admits";
  }

  /** Denies all further requests. */
  deny({ limit = "test", retryAfterMs = 60_000 }: TestDenial = {}): void {
    this.node.state = { limit, retryAfterMs };
  }

  /** Acts as if no node responded, so that `onFailure` applies. */
  beUnavailable(): void {
    this.node.state = "unavailable";
  }
}

class TestNode implements Node {
  readonly isUp = true;
  readonly isFrozen = false;
  readonly checks: RecordedCheck[] = [];
  state: "admits" | "unavailable" | Required<TestDenial> = "admits";

  async call<Body>(call: Call<Body>): Promise<NodeResponse<Body>> {
    const request = JSON.parse(call.body ?? "{}");
    const isCharge = call.checks || call.path === "/v1/report";
    const decisions = ((request.checks ?? (isCharge ? [request] : [])) as RecordedCheck[]).map((check) => {
      const { attributes, cost, costs, limits } = check;
      this.checks.push(JSON.parse(JSON.stringify({ attributes, cost, costs, limits })));
      return this.decide(check);
    });
    if (this.state === "unavailable") throw new UnsentError("nodes_down", "the test client is unavailable");

    // One object serves as the response to a batch, a usage query, a reset and a refund.
    const other = { results: decisions, region: "test", policies: [], limit: request.limit, settled: true };
    const body = isCharge ? decisions[0]! : other;
    const waitMs = isCharge ? decisions[0]!.retry_after_ms : null;
    const status = waitMs === null || call.path === "/v1/report" ? 200 : 429;
    const headers: Record<string, string> = waitMs === null ? {} : { "retry-after": String(Math.ceil(waitMs / 1000)) };
    return read(call, { status, headers, body: JSON.stringify(body) }, "the test client");
  }

  private decide({ limits = [] }: RecordedCheck): Decision {
    const denial = typeof this.state === "object" ? this.state : undefined;
    return {
      allowed: !denial,
      reason: denial ? "limit" : null,
      policy: denial ? "test" : null,
      limit: denial?.limit ?? null,
      quota: null,
      remaining: denial ? 0 : null,
      reset_after_ms: denial?.retryAfterMs ?? null,
      retry_after_ms: denial?.retryAfterMs ?? null,
      shadow: false,
      degraded: false,
      // Adapters read the state of their own limit, and some libraries decide by `used` alone.
      limits: limits.map(({ name, quota = 1, algorithm = "fixed-window" }) => ({
        policy: "test",
        name,
        algorithm,
        quota,
        window_ms: 60_000,
        window_id: 0,
        used: denial ? Number.MAX_SAFE_INTEGER : 1,
        remaining: denial ? 0 : Math.max(0, quota - 1),
        reset_after_ms: denial?.retryAfterMs ?? 60_000,
      })),
    };
  }
}
