import { delay } from "#clock";
import { CHECK_PATH, LINES_PATH, type NodeResponse, type Call } from "./api.js";
import { mayFailOpen, RETRY_PREFIX, TidegateError, UnsentError } from "./error.js";
import { randomId } from "./random.js";

/** A short `timeoutMs` applies only to checks. A reservation that failed open would leave its work uncounted. */
const MIN_CALL_TIMEOUT_MS = 1000;
/** A reset takes a second to lift a ban. */
const MIN_RESET_TIMEOUT_MS = 3000;
const RETRY_DELAYS_MS = [50, 300, 1000];

export interface Node {
  readonly isUp: boolean;
  /** Whether a call would only wait for its timeout. */
  readonly isFrozen: boolean;
  call<Body>(call: Call<Body>, timeoutMs: number): Promise<NodeResponse<Body>>;
}

/** The nodes behind one URL. */
export interface Host {
  readonly nodes: Node[];
  readonly firstLookup?: Promise<void>;
  refresh?(): void;
  close?(): void;
}

/** Balances calls round-robin across the nodes of a region. */
export class Region {
  private turn = 0;

  constructor(
    readonly hosts: Host[],
    private readonly timeoutMs: number,
    private readonly log: (error: TidegateError) => void,
  ) {}

  /**
   * Sends a call to the next node that accepts a connection. It throws a `TidegateError`, which is an
   * `UnsentError` only if no attempt can have reached a node.
   * A check that gets no decision is retried once on another node, because failing open would bypass its limits.
   * Releases and settlements skip the rotation and try `grantor` first, since other nodes may not know the grant.
   */
  async call<Body>(call: Call<Body>, grantor?: Node): Promise<NodeResponse<Body>> {
    for (const host of this.hosts) host.refresh?.();
    for (const { firstLookup } of this.hosts) if (firstLookup) await firstLookup;
    const nodes = this.hosts.flatMap((host) => host.nodes);
    const first = grantor && nodes.includes(grantor) ? nodes.indexOf(grantor) : this.turn;
    const untried = [...nodes.slice(first), ...nodes.slice(0, first)];
    let failure: TidegateError | undefined;
    let isRetry = false;
    if (isCheck(call)) call.checkId = randomId();
    for (let node; (node = pick(untried, call));) {
      untried.splice(untried.indexOf(node), 1);
      if (!grantor && !isRetry) this.turn = nodes.indexOf(node) + 1;
      try {
        return await node.call(isRetry ? { ...call, isRetry } : call, this.timeoutFor(call));
      } catch (error) {
        if (!(error instanceof TidegateError)) throw error;
        // A call that was sent may have been charged, so its retry is marked as one.
        const wasSent: boolean = !(error instanceof UnsentError);
        if (wasSent) {
          if (isRetry || !call.checks || !mayFailOpen(error) || !pick(untried, call)) throw error;
          isRetry = true;
          this.log(new TidegateError(error.code, RETRY_PREFIX + error.message, { cause: error }));
        }
        // Local overload must not fail open just because the next node is dead.
        if (failure?.code !== "busy") failure = error;
      }
    }
    if (failure && isRetry) throw new TidegateError(failure.code, failure.message, { cause: failure });
    throw failure ?? new UnsentError("nodes_down", "no node is responding");
  }

  /** Sends a call that is safe to repeat, and retries it while the nodes are unavailable. */
  async callWithRetries<Body>(call: Call<Body>, grantor?: Node): Promise<NodeResponse<Body>> {
    for (const delayMs of RETRY_DELAYS_MS) {
      try {
        return await this.call(call, grantor);
      } catch (error) {
        if ((error as TidegateError).outcome !== "unavailable") throw error;
      }
      await delay(delayMs);
    }
    return this.call(call, grantor);
  }

  private timeoutFor(call: Call<unknown>): number {
    if (isCheck(call)) return this.timeoutMs;
    return Math.max(this.timeoutMs, call.path === "/v1/reset" ? MIN_RESET_TIMEOUT_MS : MIN_CALL_TIMEOUT_MS);
  }
}

function isCheck({ path }: Call<unknown>): boolean {
  return path === CHECK_PATH || path === LINES_PATH;
}

/**
 * Nodes that are down are a last resort. A check never waits for a frozen one, and a delivery would become doubtful
 * there, but a settlement is worth the wait.
 */
function pick(nodes: Node[], call: Call<unknown>): Node | undefined {
  return nodes.find((node) => node.isUp) ?? nodes.find((node) => !node.isFrozen || !(call.checks || call.isBackground));
}
