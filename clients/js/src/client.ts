import * as api from "./api.js";
import { Deadline } from "./deadline.js";
import { throttledWarning, TidegateError } from "./error.js";
import { Node } from "./node.js";
import { refuseOptions, requireOption } from "./options.js";
import { ConnectionError, type TlsOptions } from "./transport.js";

const BODY_BYTES_MAX = 16 * 1024;
const HEADERS = [
  "ratelimit",
  "ratelimit-policy",
  "x-ratelimit-limit",
  "x-ratelimit-remaining",
  "x-ratelimit-reset",
  "retry-after",
];
const STORE_REASONS: unknown[] = ["store_unavailable", "store_closed", "overload"];

export type OnFailure = "open" | "closed";

export interface ClientOptions {
  /** The nodes of this region: `http://…`, `https://…` or `unix:PATH`. */
  url: string | readonly string[];
  /** The deadline of a check. Delays in this process extend it by up to 1 s. Default: 20 ms. */
  timeoutMs?: number;
  /** Admits (`open`, the default) or refuses (`closed`) requests while no node answers. */
  onFailure?: OnFailure;
  /** Receives every failure. Default: a warning on standard error, once in 10 s for each code. */
  onError?: (error: TidegateError) => void;
  /** The most connections to each node. Default: 64. */
  maxSockets?: number;
  tls?: TlsOptions;
}

export interface CheckOptions {
  /** Replaces the client's `onFailure` for this check. */
  onFailure?: OnFailure;
}

export type CheckResult = {
  /** Whether the request may proceed. If no node answers, `onFailure` decides. */
  allowed: boolean;
  /** The headers for the customer. */
  headers: Record<string, string>;
} & (
  | { outcome: "admitted" | "refused"; decision: api.Decision; error?: undefined }
  | { outcome: "unavailable" | "invalid"; decision?: undefined; error: TidegateError }
);

/** A client for the nodes of one region. Keep it for the life of the process. */
export class Client {
  private readonly nodes: Node[];
  private readonly timeoutMs: number;
  private readonly onFailure: OnFailure;
  private readonly onError: (error: TidegateError) => void;
  private turn = 0;

  constructor(options: ClientOptions) {
    const { url = [], timeoutMs = 20, onFailure = "open", onError, maxSockets = 64, tls, ...others } = options;
    refuseOptions(others);
    requireOption(url.length > 0, '`url` is missing: name a node, such as "http://127.0.0.1:8080"');
    requireOption(timeoutMs > 0 && timeoutMs < 2 ** 31, "`timeoutMs` must be a positive number below 2^31");
    requireOption(Number.isInteger(maxSockets) && maxSockets > 0, "`maxSockets` must be a positive whole number");
    requireOnFailure(onFailure);
    this.nodes = [url].flat().map((each) => new Node(each, maxSockets, tls));
    this.timeoutMs = timeoutMs;
    this.onFailure = onFailure;
    this.onError = onError ?? throttledWarning();
  }

  /** Checks a request, and charges it if it is admitted. A failure is a result, not an exception. */
  async check(attributes: api.Attributes, cost = 1, options: CheckOptions = {}): Promise<CheckResult> {
    const { onFailure = this.onFailure, ...others } = options;
    refuseOptions(others);
    requireOnFailure(onFailure);
    try {
      const answer = await this.call(api.check(attributes, cost));
      const headers: Record<string, string> = {};
      for (const name of HEADERS) {
        const value = answer.headers[name];
        if (typeof value === "string") headers[name] = value;
      }
      const { allowed, reason } = answer.body;
      if (!allowed && STORE_REASONS.includes(reason)) {
        // The node's policy has refused the request, so it never fails open.
        const error = this.report(new TidegateError("store", `the node refused because of its store: ${reason}`));
        return { outcome: "unavailable", allowed, headers: { "retry-after": headers["retry-after"] ?? "1" }, error };
      }
      return { outcome: allowed ? "admitted" : "refused", allowed, headers, decision: answer.body };
    } catch (error) {
      if (!(error instanceof TidegateError)) throw error;
      const outcome = error.status === 503 ? "unavailable" : "invalid";
      // An invalid check never fails open, since a customer could provoke it.
      const allowed = outcome === "unavailable" && onFailure === "open";
      return { outcome, allowed, headers: allowed ? {} : error.headers, error };
    }
  }

  /** Closes all connections. Idle connections do not keep a process alive, so this is optional. */
  close(): void {
    for (const node of this.nodes) node.transport.close();
  }

  /** @internal Sends a call within the deadline. It reports a failure, and throws it. */
  async call<Body>(call: api.Call<Body>): Promise<api.Answer<Body>> {
    if (Buffer.byteLength(call.body ?? "") > BODY_BYTES_MAX) {
      throw this.report(new TidegateError("too_long", "the check is longer than 16 KiB"));
    }
    try {
      return await this.callNextNode(call, new Deadline(this.timeoutMs));
    } catch (error) {
      throw error instanceof TidegateError ? this.report(error) : error;
    }
  }

  /** @internal Passes an error to `onError`, and returns it. */
  report(error: TidegateError): TidegateError {
    // A mistake in the callback must not change the answer to the customer.
    (async () => this.onError(error))().catch((thrown) => console.error("tidegate: `onError` failed:", thrown));
    return error;
  }

  private async callNextNode<Body>(call: api.Call<Body>, deadline: Deadline): Promise<api.Answer<Body>> {
    let refused;
    for (const node of [...this.nodes.slice(this.turn), ...this.nodes.slice(0, this.turn)]) {
      if (!node.breaker.tryPass()) continue;
      this.turn = this.nodes.indexOf(node) + 1;
      try {
        return await node.call(call, deadline);
      } catch (error) {
        // A check that was sent may be charged, so it is never repeated.
        if (!(error instanceof ConnectionError && !error.connected)) throw error;
        refused = error;
      }
    }
    throw refused ?? new TidegateError("breaker_open", "the circuit breakers of all nodes are open");
  }
}

export function requireOnFailure(value: unknown): void {
  requireOption(value === "open" || value === "closed", '`onFailure` must be "open" or "closed"');
}

/** The options of a new client, or a client that several limiters share. */
export type ClientSource<Options = ClientOptions> = (Options & { client?: undefined }) | { client: Client };

export function clientFrom({ client, ...options }: Partial<ClientOptions> & { client?: Client }): Client {
  if (!client) return new Client({ url: [], ...options });
  refuseOptions(options, "`client` has its own options, and the node's policy has the limits");
  return client;
}
