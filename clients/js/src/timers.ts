// The client times real I/O, so it captures the real clock before a test can install a fake one.

import { performance } from "node:perf_hooks";
import * as timers from "node:timers";
import * as promises from "node:timers/promises";

const TIMEOUT_STEPS = 10;

let captured = capture();

function capture() {
  const { setTimeout, clearTimeout, setImmediate } = timers;
  return { setTimeout, clearTimeout, setImmediate, delay: promises.setTimeout, isReal: hasRealImmediates(timers) };
}

/** If fake timers were installed before this module loaded, the real ones are captured once they are restored. */
function clock() {
  if (!captured.isReal) captured = capture();
  return captured;
}

export const now = performance.now.bind(performance);

export function delay(ms: number, options?: timers.TimerOptions): Promise<void> {
  return clock().delay(ms, undefined, options);
}

/** Runs `callback` once the event loop has polled for I/O. */
export function afterPoll(callback: () => void): void {
  const { isReal, setImmediate } = clock();
  if (isReal) setImmediate(callback);
  else void Promise.resolve().then(callback);
}

/**
 * Starts a timeout that excludes time during which the event loop is blocked. Returns a function that cancels it.
 *
 * After a stall, a single timer would fire before the process has read a response that arrived long ago. So the
 * timeout elapses in steps, with a poll for I/O after each, and a stall of any length consumes only one step.
 * The timers are unreferenced: the socket decides whether the process stays alive.
 */
export function startTimeout(ms: number, onTimeout: () => void): () => void {
  const { setTimeout, clearTimeout } = clock();
  let stepsLeft = TIMEOUT_STEPS;
  let cancelled = false;
  const step = () => {
    stepsLeft -= 1;
    if (stepsLeft > 0) timer.refresh();
    else afterPoll(() => cancelled || onTimeout());
  };
  const timer = setTimeout(step, Math.ceil(ms / TIMEOUT_STEPS)).unref();

  return () => {
    cancelled = true;
    clearTimeout(timer);
  };
}

/** Whether a test tool has faked the global `setImmediate`. Instrumentation that merely wraps it does not count. */
export function immediatesAreFaked(): boolean {
  return globalThis.setImmediate === captured.setImmediate ? !captured.isReal : !hasRealImmediates(globalThis);
}

function hasRealImmediates(source: Pick<typeof timers, "setImmediate" | "clearImmediate">): boolean {
  const handle = source.setImmediate(() => {});
  source.clearImmediate(handle);
  return handle?.constructor?.name === "Immediate";
}
