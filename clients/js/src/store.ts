import { createHash } from "node:crypto";
import type { LimitState } from "./api.js";
import { attributeText } from "./attributes.js";
import { clientFrom, type Client, type ClientOptions, type ClientSource } from "./client.js";
import { mayFailOpen, TidegateError } from "./error.js";
import { refuseOptions, requireOption } from "./options.js";
import { STORE_REASONS } from "./result.js";

/** How far the policy's quota may exceed `limit`, so that the two can be changed in separate deployments. */
const MAX_QUOTA_RATIO = 2;
/** The placeholder that 0.2 required. */
const LEGACY_QUOTA = 1_000_000_000;
const MAX_DENIED_KEYS = 100_000;
const PLAIN_KEY = /^[ -~]{1,256}$/;

export type StoreOptions = ClientSource<Omit<ClientOptions, "onFailure">> & {
  /** The name of the policy that counts. The store sends it as the attribute `counter`. */
  policy: string;
};

interface LimiterOptions {
  windowMs: number;
  limit?: unknown;
  passOnStoreError?: boolean;
  skipFailedRequests?: boolean;
  skipSuccessfulRequests?: boolean;
}

interface Hits {
  totalHits: number;
  resetTime: Date;
}

/**
 * A store for express-rate-limit.
 *
 * The policy's quota must be the real `limit`, because busy nodes do not replicate usage that is far below the quota.
 */
export class TidegateStore {
  /** The policy's name. express-rate-limit distinguishes stores by this field. */
  readonly prefix: string;
  readonly localKeys = false;
  private readonly client: Client;
  private windowMs?: number;
  private passOnStoreError = false;
  private windowId?: number;
  /** Undefined if `limit` is a function, whose results a store never sees. */
  private limit?: number;
  private mayDecrement = false;
  /** Denied hits in the current window, by key. The node did not charge them, so their decrements must not refund. */
  private readonly deniedHits = new Map<string, number>();

  constructor({ policy, ...source }: StoreOptions) {
    requireOption(Boolean(policy), "`policy` is missing: name the node's policy for this store");
    if ("onFailure" in source)
      refuseOptions({ onFailure: source.onFailure }, "set `passOnStoreError` in express-rate-limit");
    this.prefix = policy;
    this.client = clientFrom(source);
  }

  init(options: LimiterOptions): void {
    this.windowMs = options.windowMs;
    this.limit = typeof options.limit === "number" ? options.limit : undefined;
    this.passOnStoreError = Boolean(options.passOnStoreError);
    this.mayDecrement = Boolean(options.skipFailedRequests || options.skipSuccessfulRequests);
  }

  async increment(key: string): Promise<Hits> {
    try {
      return await this.count(key);
    } catch (error) {
      if (!this.passOnStoreError || mayFailOpen(error as TidegateError)) throw error;
      // `passOnStoreError` passes the request after any exception, so only a count can deny it.
      return uncountedDenial();
    }
  }

  private async count(key: string): Promise<Hits> {
    const attributes = this.attributes(key);
    const decision = await this.client.count(attributes);
    if (STORE_REASONS.includes(decision.reason) && !decision.allowed) {
      throw this.client.log(new TidegateError("store", `the node did not count: ${decision.reason}`));
    }

    const counter = this.counterIn(decision.limits);
    if (counter.label > (this.windowId ?? 0)) this.deniedHits.clear();
    this.windowId = counter.label;
    return decision.allowed ? hitsOf(counter) : this.deny(attributes.key, counter);
  }

  /** Returns a count that makes express-rate-limit deny the request too. */
  private deny(key: string, counter: LimitState): Hits {
    if (this.mayDecrement) {
      const denied = this.deniedHits.get(key) ?? 0;
      if (denied === 0 && this.deniedHits.size >= MAX_DENIED_KEYS) return uncountedDenial();
      this.deniedHits.set(key, denied + 1);
    }

    const totalHits = this.limit === undefined ? Number.MAX_SAFE_INTEGER : this.limit + 1;
    return { ...hitsOf(counter), totalHits };
  }

  /** Removes one of the key's denied hits, and returns whether it had any. */
  private takeDeniedHit(key: string): boolean {
    const denied = this.deniedHits.get(key) ?? 0;
    if (denied > 1) this.deniedHits.set(key, denied - 1);
    else this.deniedHits.delete(key);
    return denied > 0;
  }

  async decrement(key: string): Promise<void> {
    if (this.windowId === undefined) return;
    try {
      const attributes = this.attributes(key);
      if (!this.takeDeniedHit(attributes.key)) await this.client.refund(attributes, 1, this.windowId);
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
    this.deniedHits.delete(this.attributes(key).key);
  }

  private async read(key: string): Promise<LimitState> {
    const { policies } = await this.client.usage(this.attributes(key));
    return this.counterIn(policies.flatMap(({ policy, limits }) => limits.map((limit) => ({ ...limit, policy }))));
  }

  private attributes(key: unknown): { counter: string; key: string } {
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
    if (this.limit && counter.quantity > MAX_QUOTA_RATIO * this.limit) {
      throw mistake(`has a quota of ${counter.quantity}, far above \`limit\`: set quantity = ${this.limit}`);
    }
    if (this.limit === undefined && counter.quantity >= LEGACY_QUOTA) {
      throw mistake("needs a real quota: set `quantity` to the largest value that `limit` returns");
    }
    if (counter.window_ms !== this.windowMs) {
      throw mistake(`has a window of ${counter.window_ms} ms, but \`windowMs\` is ${this.windowMs}: make them equal`);
    }
    return counter;
  }
}

/** A count above any limit. Its elapsed `resetTime` keeps express-rate-limit from decrementing it. */
function uncountedDenial(): Hits {
  return { totalHits: Number.MAX_SAFE_INTEGER, resetTime: new Date() };
}

function hitsOf({ used, reset_after_ms }: LimitState): Hits {
  return { totalHits: used, resetTime: new Date(Date.now() + reset_after_ms) };
}
