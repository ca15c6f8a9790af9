import { now } from "#clock";
import type { Decision, NodeResponse } from "../api.js";
import { STORE_REASONS } from "../result.js";

const MAX_DENIALS = 10_000;
const MAX_CHARACTERS = 16 * 1024 * 1024;

interface Denial {
  /** The response as JSON, which has a known size and shares nothing with the application. */
  response: string;
  deniedAt: number;
  recoveries: number;
}

/** The latest denials by the body of their check. They stand in for a decision while no node responds. */
export class RecentDenials {
  /** Whether a check has found no node, and none has responded since. */
  inOutage = false;
  private recoveries = 0;
  private readonly byBody = new Map<string, Denial>();
  private characters = 0;

  /** Takes note of a node's decision. */
  record(check: string, { status, headers, body }: NodeResponse<Decision>): void {
    if (body.allowed) return this.forget(check);
    if (STORE_REASONS.includes(body.reason)) return;
    this.forget(check);
    const response = JSON.stringify({ status, headers, body });
    this.byBody.set(check, { response, deniedAt: now(), recoveries: this.recoveries });
    this.characters += check.length + response.length;
    while (this.byBody.size > MAX_DENIALS || this.characters > MAX_CHARACTERS) {
      this.forget(this.byBody.keys().next().value!);
    }
  }

  /** Ends the denials that have no retry time. */
  endOutage(): void {
    if (this.inOutage) this.recoveries += 1;
    this.inOutage = false;
  }

  /** Returns the denial that still applies to a check to which no node has responded. */
  recall(check: string): NodeResponse<Decision> | undefined {
    this.inOutage = true;
    const denial = this.byBody.get(check);
    if (!denial) return undefined;
    const response: NodeResponse<Decision> = JSON.parse(denial.response);
    const elapsedMs = Math.floor(now() - denial.deniedAt);
    const waitMs = response.body.retry_after_ms;
    const applies = typeof waitMs === "number" ? elapsedMs < waitMs : denial.recoveries === this.recoveries;
    return applies ? countDown(response, elapsedMs) : undefined;
  }

  private forget(check: string): void {
    const denial = this.byBody.size > 0 && this.byBody.get(check);
    if (!denial) return;
    this.byBody.delete(check);
    this.characters -= check.length + denial.response.length;
  }
}

function countDown(response: NodeResponse<Decision>, elapsedMs: number): NodeResponse<Decision> {
  const { headers, body: decision } = response;
  for (const state of [decision, ...decision.limits]) {
    state.reset_after_ms &&= Math.max(0, state.reset_after_ms - elapsedMs);
  }
  if (decision.retry_after_ms) {
    decision.retry_after_ms -= elapsedMs;
    headers["retry-after"] = String(Math.ceil(decision.retry_after_ms / 1000));
  }
  const secondsLeft = (seconds: string) => String(Math.max(0, Number(seconds) - Math.floor(elapsedMs / 1000)));
  if (headers.ratelimit) headers.ratelimit = headers.ratelimit.replace(/(?<=;[tw]=)\d+/g, secondsLeft);
  return response;
}
