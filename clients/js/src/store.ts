import { createHash } from "node:crypto";
import type { LimitState } from "./api.js";
import { attributeText } from "./attributes.js";
import { clientFrom, type Client, type ClientOptions, type ClientSource } from "./client.js";
import { mayFailOpen, TidegateError } from "./error.js";
import { refuseOptions, requireOption } from "./options.js";
import { STORE_REASONS } from "./result.js";

const QUANTITY_MIN = 1_000_000_000;
const PLAIN_KEY = /^[ -~]{1,256}$/;

export type StoreOptions = ClientSource<Omit<ClientOptions, "onFailure">> & {
  /** The name of the policy that counts. The store sends it as the attribute `counter`. */
  policy: string;
};

interface Hits {
  totalHits: number;
  resetTime: Date;
}

/**
 * A store for express-rate-limit. The node only counts, and express-rate-limit compares the count with its `limit`.
 *
 * The node must never refuse. It would not charge that request, but express-rate-limit might still decrement it.
 */
export class TidegateStore {
  /** The policy's name. express-rate-limit distinguishes stores by this field. */
  readonly prefix: string;
  readonly localKeys = false;
  private readonly client: Client;
  private windowMs?: number;
  private passOnStoreError = false;
  private windowId?: number;

  constructor({ policy, ...source }: StoreOptions) {
    requireOption(Boolean(policy), "`policy` is missing: name the node's policy for this store");
    if ("onFailure" in source)
      refuseOptions({ onFailure: source.onFailure }, "set `passOnStoreError` in express-rate-limit");
    this.prefix = policy;
    this.client = clientFrom(source);
  }

  init({ windowMs, passOnStoreError = false }: { windowMs: number; passOnStoreError?: boolean }): void {
    this.windowMs = windowMs;
    this.passOnStoreError = passOnStoreError;
  }

  async increment(key: string): Promise<Hits> {
    try {
      return await this.count(key);
    } catch (error) {
      if (!this.passOnStoreError || mayFailOpen(error as TidegateError)) throw error;
      // `passOnStoreError` passes the request after any exception, so the only way to deny it is a count above the
      // limit. The elapsed `resetTime` keeps express-rate-limit from decrementing a hit that was never counted.
      return { totalHits: Number.MAX_SAFE_INTEGER, resetTime: new Date() };
    }
  }

  private async count(key: string): Promise<Hits> {
    const decision = await this.client.count(this.attributes(key));
    if (STORE_REASONS.includes(decision.reason) && !decision.allowed) {
      throw this.client.log(new TidegateError("store", `the node did not count: ${decision.reason}`));
    }
    const counter = this.counterIn(decision.limits);
    if (!decision.allowed) {
      throw this.client.log(
        new TidegateError(
          "policy",
          `the policy "${this.prefix}" must only count, but denied a request: ${decision.reason}`,
        ),
      );
    }
    this.windowId = counter.label;
    return hitsOf(counter);
  }

  async decrement(key: string): Promise<void> {
    if (this.windowId === undefined) return;
    try {
      await this.client.refund(this.attributes(key), 1, this.windowId);
    } catch {
      // Already logged. The response has ended, so a rejection could go unhandled and end the process.
    }
  }

  async get(key: string): Promise<Hits> {
    return hitsOf(await this.read(key));
  }

  async resetKey(key: string): Promise<void> {
    // Unlike `/v1/reset`, a refund also works on nodes that have no token configured.
    const { used, label } = await this.read(key);
    if (used > 0) await this.client.refund(this.attributes(key), used, label);
  }

  private async read(key: string): Promise<LimitState> {
    const { policies } = await this.client.usage(this.attributes(key));
    return this.counterIn(policies.flatMap(({ policy, limits }) => limits.map((limit) => ({ ...limit, policy }))));
  }

  private attributes(key: unknown): Record<string, string> {
    let text;
    try {
      text = attributeText("key", key);
      if (!text) throw new TidegateError("missing_key", "`keyGenerator` returned no key, or the connection is gone");
    } catch (error) {
      throw this.client.log(error as TidegateError);
    }
    // Hashing keeps an unusual key from making the check too long or malformed.
    return { counter: this.prefix, key: PLAIN_KEY.test(text) ? text : createHash("sha256").update(text).digest("hex") };
  }

  /** Finds the store's limit. It examines every answer, since a node can reload its policies. */
  private counterIn(limits: LimitState[]): LimitState {
    const mistake = (text: string) =>
      this.client.log(new TidegateError("policy", `the policy "${this.prefix}" ${text}`));
    const counter = limits.find(({ policy }) => policy === this.prefix);
    if (!counter) throw mistake(`is missing: add it, with match = { counter = "${this.prefix}" } and key = ["key"]`);
    const other = limits.find((limit) => limit !== counter);
    if (other?.policy === this.prefix) throw mistake("must have only one limit");
    if (other) throw mistake(`must apply alone: add counter = { not = "**" } to the match of "${other.policy}"`);
    if (counter.algorithm !== "fixed-window") throw mistake('needs algorithm = "fixed-window"');
    if (counter.quantity < QUANTITY_MIN) throw mistake(`only counts, and needs quantity = ${QUANTITY_MIN}`);
    if (counter.window_ms !== this.windowMs) {
      throw mistake(`has a window of ${counter.window_ms} ms, but \`windowMs\` is ${this.windowMs}: make them equal`);
    }
    return counter;
  }
}

function hitsOf({ used, reset_after_ms }: LimitState): Hits {
  return { totalHits: used, resetTime: new Date(Date.now() + reset_after_ms) };
}
