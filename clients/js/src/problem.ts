// Default error responses, as RFC 9457 problem details.

import type { Decision } from "./api.js";

const MAX_OUTAGE_RETRY_AFTER_MS = 5000;
const TITLES: Record<number, string> = {
  400: "Bad Request",
  401: "Unauthorized",
  429: "Too Many Requests",
  500: "Internal Server Error",
  503: "Service Unavailable",
};

/** An `application/problem+json` response body. */
export type Problem = {
  type: string;
  title: string;
  status: number;
  detail?: string;
  /** The name of the limit that denied the request. A block without a policy has none. */
  "violated-policies"?: string[];
  /** The `Retry-After` value, in seconds. */
  retry_after?: number;
};

export function problemOf(status: number, detail?: string): Problem {
  return { type: "about:blank", title: TITLES[status]!, status, ...(detail && { detail }) };
}

/** Problem details for a failed check. The internal cause is deliberately omitted. */
export function failureProblem(status: number): Problem {
  return problemOf(status, status === 503 ? "The rate limiter failed, please try again later." : undefined);
}

export function denialProblem(decision: Decision, retryAfter?: string): Problem {
  if (decision.reason === "unknown_key") return problemOf(401, "The API key is unknown, or has been revoked.");

  const { limit } = decision;
  const seconds = Number(retryAfter);
  const advice = seconds ? adviceOf(decision, seconds) : "";
  return {
    ...problemOf(429, (limit ? sentence(decision, `limit "${limit}"`) : "Your requests are blocked.") + advice),
    type: "https://iana.org/assignments/http-problem-types#quota-exceeded",
    ...(limit && { "violated-policies": [limit] }),
    ...(advice && { retry_after: seconds }),
  };
}

function sentence({ reason, remaining }: Decision, limit: string): string {
  switch (reason) {
    case "quota_elsewhere":
    case "max_reserve":
    case "too_many_reservations":
      return `The ${limit} has no capacity at the moment.`;
    case "banned":
      return `You have exceeded the ${limit}, and are locked out.`;
    case "blocked":
      return `The ${limit} blocks all your requests.`;
    case "cost_exceeds_limit":
      return `This request needs more than the ${limit} allows.`;
    default:
      return remaining ? `The ${limit} has only ${remaining} left.` : `The ${limit} is used up.`;
  }
}

/** Whether only the node's share is exhausted, so that the quota returns with the store, whenever its window ends. */
export function awaitsStore({ degraded, retry_after_ms }: Decision): boolean {
  return degraded && (retry_after_ms ?? 0) <= MAX_OUTAGE_RETRY_AFTER_MS;
}

/** Says when to retry. That may be before a fixed window ends, since reservations can be refunded. */
function adviceOf(decision: Decision, seconds: number): string {
  const { reason, policy, limit, limits, retry_after_ms } = decision;
  const state = limits.find((one) => one.policy === policy && one.name === limit && one.algorithm === "fixed-window");
  if (reason === "limit" && !awaitsStore(decision) && state && state.reset_after_ms > (retry_after_ms ?? 0) + 1000) {
    const end = formatDuration(Math.ceil(state.reset_after_ms / 1000));
    return ` It resets in ${end}, but quota may free up sooner as in-flight requests finish.`;
  }
  return ` Try again in ${formatDuration(seconds)}.`;
}

function formatDuration(seconds: number): string {
  if (seconds < 120) return seconds === 1 ? "1 second" : `${seconds} seconds`;
  if (seconds < 120 * 60) return `${Math.ceil(seconds / 60)} minutes`;
  if (seconds < 48 * 3600) return `${Math.ceil(seconds / 3600)} hours`;
  return `${Math.ceil(seconds / 86_400)} days`;
}
