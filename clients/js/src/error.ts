import { now } from "#clock";

/** The cause of a failed call. The README explains each code. */
export type ErrorCode =
  | "timeout"
  | "connection"
  | "bad_response"
  | "busy"
  | "nodes_down"
  | "store"
  | "too_long"
  | "missing_key"
  | "rejected"
  | "untrusted_proxy"
  | "unsettled"
  | "unbilled";

const STATUS: Partial<Record<ErrorCode, number>> = {
  too_long: 400,
  missing_key: 400,
  rejected: 500,
  untrusted_proxy: 500,
};
const WARNING_INTERVAL_MS = 10_000;
export const RETRY_PREFIX = "retrying on another node: ";

/** A call failed without a decision. Express uses `status` and `headers` for its error response. */
export class TidegateError extends Error {
  override readonly name = "TidegateError";
  /** An `unavailable` call may succeed if retried, but an `invalid` one will not. */
  readonly outcome: "invalid" | "unavailable";
  /** The HTTP status to respond with, unless the client fails open. */
  readonly status: number;
  readonly headers: Record<string, string>;

  constructor(
    readonly code: ErrorCode,
    message: string,
    options?: { cause: unknown },
  ) {
    super(message, options);
    this.status = STATUS[code] ?? 503;
    this.outcome = this.status === 503 ? "unavailable" : "invalid";
    this.headers = this.status === 503 ? { "retry-after": "1" } : {};
  }
}

/** A failure before anything was written, so the call can safely go to another node. */
export class UnsentError extends TidegateError {}

/** Only a node outage may fail open. Invalid checks, local overload and denials never do. */
export function mayFailOpen({ outcome, code }: TidegateError): boolean {
  return outcome === "unavailable" && code !== "busy" && code !== "store";
}

/** Creates the default `onError`, which throttles warnings per error code so that an outage cannot flood the log. */
export function throttledWarning(): (error: TidegateError) => void {
  const quietUntil = new Map<string, number>();
  return ({ code, message }) => {
    // A warning about a retry must not hide that requests are failing open.
    const kind = message.startsWith(RETRY_PREFIX) ? RETRY_PREFIX : code;
    // Reports of unbilled checks are sums already, and each one counts.
    if (code !== "unbilled" && now() < (quietUntil.get(kind) ?? 0)) return;
    quietUntil.set(kind, now() + WARNING_INTERVAL_MS);
    console.warn(`tidegate: ${message} (${code})`);
  };
}
