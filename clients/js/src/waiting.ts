// Retry loops for denied checks.

import { delay, now } from "#clock";
import { UnsentError } from "./error.js";
import { NotAllowedError, type CheckResult } from "./result.js";

const BACKOFF_FIRST_MS = 10;
const MAX_BACKOFF_MS = 1000;
const MAX_JITTER_MS = 250;
const HOPELESS_REASONS: unknown[] = ["cost_exceeds_limit", "blocked"];
const TRANSFER_TRIES = 3;
const MAX_TRANSFER_MS = 1000;

type Check = () => Promise<CheckResult>;

/** Repeats a check until it is allowed, with exponential backoff and jitter. */
export async function untilAllowed(check: Check, timeoutMs: number, signal?: AbortSignal): Promise<CheckResult> {
  const deadline = now() + timeoutMs;
  for (let backoffMs = BACKOFF_FIRST_MS; ; backoffMs = Math.min(2 * backoffMs, MAX_BACKOFF_MS)) {
    signal?.throwIfAborted();
    const result = await check();
    if (result.allowed) return shape(result, signal);

    const waitMs = Math.max(result.decision?.retry_after_ms ?? 0, backoffMs);
    const spareMs = deadline - now() - waitMs;
    if (spareMs < 0 || isFinal(result)) {
      throw new NotAllowedError(result);
    }
    await sleep(waitMs + Math.random() * Math.min(waitMs / 4, MAX_JITTER_MS, spareMs), signal);
  }
}

function isFinal({ decision, error }: CheckResult): boolean {
  if (!error) return HOPELESS_REASONS.includes(decision.reason);
  // A node that has not responded may have billed the check, and would bill a new one again.
  return error.outcome === "invalid" || !(error instanceof UnsentError || error.code === "store");
}

/** Retries a check while quota is being transferred from another region. */
export async function afterTransfers(check: Check): Promise<CheckResult> {
  for (let tries = 1; ; tries++) {
    const result = await check();
    if (result.allowed) return result;

    const waitMs = result.decision?.reason === "quota_elsewhere" ? result.decision.retry_after_ms : null;
    if (waitMs === null || waitMs > MAX_TRANSFER_MS || tries === TRANSFER_TRIES) throw new NotAllowedError(result);
    await sleep(waitMs);
  }
}

/** Waits for the delay of a shaper. */
export async function shape(result: CheckResult, signal?: AbortSignal): Promise<CheckResult> {
  try {
    if (result.decision?.delay_ms) await sleep(result.decision.delay_ms, signal);
  } catch (error) {
    // The caller never receives the result, so it cannot release the slots itself.
    void result.release();
    throw error;
  }
  return result;
}

function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  // A timer can fire up to 1 ms early, and fires at once if it is longer than 2^31 - 1 ms.
  return delay(Math.min(ms + 1, 2 ** 31 - 1), { signal });
}
