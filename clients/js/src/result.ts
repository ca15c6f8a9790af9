import type { NodeResponse, Decision } from "./api.js";
import { mayFailOpen, TidegateError } from "./error.js";
import { failureProblem, denialProblem, type Problem } from "./problem.js";

export const HEADERS = [
  "ratelimit",
  "ratelimit-policy",
  "x-ratelimit-limit",
  "x-ratelimit-remaining",
  "x-ratelimit-reset",
  "retry-after",
];
export const STORE_REASONS: unknown[] = ["store_unavailable", "store_recovering", "overload"];

export type OnFailure = "open" | "closed";

/**
 * The result of a check. `allowed` says whether the request may proceed: if no node responds, `onFailure` decides.
 * `headers` and `problem` are for the customer.
 */
export type CheckResult = {
  headers: Record<string, string>;
  /** Frees any concurrency slots that the check took. It is safe to call repeatedly, and never rejects. */
  release(): Promise<void>;
  /** Pass the status of your response, so that one in `free_statuses` is refunded. It never rejects. */
  finish(status: number): Promise<void>;
} & ({ allowed: true; problem?: undefined } | { allowed: false; problem: Problem }) &
  (
    | { outcome: "admitted" | "denied"; decision: Decision; error?: undefined }
    | { outcome: "unavailable" | "invalid"; decision?: undefined; error: TidegateError }
  );

/** Thrown by `acquire` and `reserve` when a request is not allowed. `errorHandler` turns it into a response. */
export class NotAllowedError extends Error {
  override readonly name = "NotAllowedError";
  readonly outcome: CheckResult["outcome"];
  /** Without `errorHandler`, Express and Fastify still send this status and these headers. */
  readonly status: number;
  readonly headers: Record<string, string>;

  constructor(readonly result: CheckResult & { allowed: false }) {
    // Frameworks show the message to end users, so the node's address appears only in `cause`.
    super(result.problem.detail ?? result.problem.title, result.error && { cause: result.error });
    this.outcome = result.outcome;
    this.status = result.problem.status;
    this.headers = result.headers;
  }
}

/** The `release` of a result that holds no slots. */
async function release(): Promise<void> {}
/** The `finish` of a result whose response's status does not matter. */
export async function finish(): Promise<void> {}

export function resultOfResponse({ headers: all, body: decision }: NodeResponse<Decision>): CheckResult {
  const headers: Record<string, string> = {};
  for (const name of HEADERS) {
    const value = all[name];
    if (value !== undefined) headers[name] = value;
  }
  if (decision.allowed) return { outcome: "admitted", allowed: true, headers, release, finish, decision };
  const retryAfter = headers["retry-after"];
  if (!STORE_REASONS.includes(decision.reason)) {
    return {
      outcome: "denied",
      allowed: false,
      headers,
      release,
      finish,
      decision,
      problem: denialProblem(decision, retryAfter),
    };
  }
  // The policy denies on store failure, so do not fail open.
  const error = new TidegateError("store", `the node reported a store failure: ${decision.reason}`, {
    cause: decision,
  });
  return { ...resultOfError(error, "closed"), headers: { "retry-after": retryAfter ?? "1" } };
}

export function resultOfError(error: TidegateError, onFailure: OnFailure): CheckResult {
  const { outcome, status, headers } = error;
  if (mayFailOpen(error) && onFailure === "open")
    return { outcome, allowed: true, headers: {}, release, finish, error };
  return { outcome, allowed: false, headers: { ...headers }, release, finish, error, problem: failureProblem(status) };
}

/** The shortest window of the result's concurrency limits, or `Infinity` if it has none. */
export function slotWindowMs({ decision }: CheckResult): number {
  const slots = decision?.limits.filter(({ algorithm }) => algorithm === "concurrency") ?? [];
  return Math.min(...slots.map(({ window_ms }) => window_ms));
}
