import { createHash } from "node:crypto";
import { Adapter, quotaOf, type AdapterOptions, type Count } from "./adapter.js";
import type { RequestLimit } from "./api.js";
import { mayFailOpen, type TidegateError } from "./error.js";
import { requireOption } from "./options.js";
import type { OnFailure } from "./result.js";

const MAX_UNCHARGED_KEYS = 100_000;
const MAX_NUMBERED_LIMITERS = 100;
const LIMIT_NAME = /^[\w.-]{1,32}$/;

/** The number of limiters without a prefix in this process, by rate. */
const limitersByRate = new Map<string, number>();

export type StoreOptions = AdapterOptions & {
  /** Names this limiter's counts. Default: its rate, numbered in order of creation if several limiters have it. */
  prefix?: string;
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

/** A store for express-rate-limit and hono-rate-limiter. Each limiter needs its own instance. */
export class TidegateStore {
  prefix?: string;
  readonly localKeys = false;
  private readonly adapter: Adapter;
  private readonly hasOnFailure: boolean;
  private options!: LimiterOptions;
  private limit!: RequestLimit;
  /** Undefined if the store cannot know the threshold. The node then only counts, and the library decides. */
  private quota?: number;
  private windowId = 0;
  /** Hits in the current window that were denied or failed open, by key. Their decrements must not refund. */
  private readonly unchargedHits = new Map<string, number>();

  constructor({ prefix, ...options }: StoreOptions = {}) {
    this.prefix = prefix;
    this.hasOnFailure = !options.client && options.onFailure !== undefined;
    this.adapter = new Adapter("express-rate-limit", options);
  }

  init(options: LimiterOptions): void {
    const window = `${Math.ceil(options.windowMs)}ms`;
    // A store never sees the results of a function, and express-slow-down passes 0 in order to see every hit.
    const quota = quotaOf(options.limit) || undefined;
    // Limiters that share a store share a count, but each compares it with its own limit.
    this.quota = this.options && this.quota !== quota ? undefined : quota;
    this.options = options;
    this.prefix ??= uniquePrefix(`${this.quota ?? "hits"}-per-${window}`);
    this.limit = {
      name: LIMIT_NAME.test(this.prefix) ? this.prefix : digest(this.prefix),
      // Busy nodes do not replicate usage far below the quota, so an unknown quota must be the smallest possible.
      quota: this.quota ?? 1,
      window,
      algorithm: this.quota ? this.adapter.algorithmFor(this.quota) : "fixed-window",
    };
    // This comes last because express-rate-limit only logs the error, and goes on to use the store.
    requireOption(
      !!this.quota || (this.adapter.algorithm ?? "fixed-window") === "fixed-window",
      "`algorithm` needs a constant, positive `limit`",
    );
  }

  async increment(key: string): Promise<Hits> {
    try {
      if (this.quota === undefined) return this.track(await this.adapter.report(key, this.limit));

      const count = await this.adapter.hit(key, this.limit, this.libraryMode());
      const hits = this.track(count);
      if (!count.allowed) await this.recordUncharged(key);
      return hits;
    } catch (error) {
      return this.handleFailure(key, error as TidegateError);
    }
  }

  /** Only express-rate-limit has a setting of its own, which applies unless the store has `onFailure`. */
  private libraryMode(): OnFailure | undefined {
    const { passOnStoreError } = this.options;
    if (passOnStoreError === undefined || this.hasOnFailure) return undefined;
    return passOnStoreError ? "open" : "closed";
  }

  private async handleFailure(key: string, error: TidegateError): Promise<Hits> {
    const { passOnStoreError, windowMs } = this.options;
    if (this.libraryMode() && mayFailOpen(error)) throw error;

    if (this.adapter.failsOpen(error)) {
      await this.recordUncharged(key).catch(() => {});
      return { totalHits: 1, resetTime: new Date(Date.now() + Number(windowMs)) };
    }
    // `passOnStoreError` passes the request after any exception, so only a count can deny it.
    if (passOnStoreError) return uncountedDenial();
    throw error;
  }

  async decrement(key: string): Promise<void> {
    if (this.takeUncharged(key)) return this.adapter.undoDenial(key);
    // A failure is already logged, and must not fail a request that has been handled.
    await this.adapter.refund(key, this.limit, this.windowId).catch(() => {});
  }

  async get(key: string): Promise<Hits> {
    return this.track(await this.adapter.read(key, this.limit));
  }

  /** Never rejects: apps call it without `await`, so a rejection would end the process. Failures go to `onError`. */
  async resetKey(key: string): Promise<void> {
    await this.adapter.reset(key, this.limit).then(
      () => this.unchargedHits.delete(digest(key)),
      () => {},
    );
  }

  /** Follows the node's current window, and converts its state for the library. */
  private track({ window_id = this.windowId, used, reset_after_ms }: Count): Hits {
    if (window_id > this.windowId) this.unchargedHits.clear();
    this.windowId = window_id;
    return { totalHits: used, resetTime: new Date(Date.now() + reset_after_ms) };
  }

  private async recordUncharged(key: string): Promise<void> {
    if (!this.options.skipFailedRequests && !this.options.skipSuccessfulRequests) return;
    const id = digest(key);
    if (this.unchargedHits.size < MAX_UNCHARGED_KEYS) this.unchargedHits.set(id, (this.unchargedHits.get(id) ?? 0) + 1);
    // There is no capacity left to track the hit as uncharged. Charge it, so that a later decrement cancels out.
    else await this.adapter.report(key, this.limit);
  }

  /** Removes one of the key's uncharged hits, and returns whether it had any. */
  private takeUncharged(key: string): boolean {
    const id = digest(key);
    const hits = this.unchargedHits.get(id) ?? 0;
    if (hits > 1) this.unchargedHits.set(id, hits - 1);
    else this.unchargedHits.delete(id);
    return hits > 0;
  }
}

/** Replicas of an app create their limiters in the same order, so they agree on the numbers. */
function uniquePrefix(rate: string): string {
  const number = (limitersByRate.get(rate) ?? 0) + 1;
  limitersByRate.set(rate, number);
  if (number === 2) {
    console.warn(`tidegate: limiters of ${rate} are told apart by creation order: give each store a \`prefix\``);
  }
  // An app that creates a store per request would otherwise start a new count each time, and never deny.
  if (number === MAX_NUMBERED_LIMITERS + 1) {
    console.warn(`tidegate: further limiters of ${rate} share one count: give each store a \`prefix\``);
  }
  return number === 1 ? rate : `${rate}-${Math.min(number, MAX_NUMBERED_LIMITERS)}`;
}

/** A count above any limit. Its elapsed `resetTime` keeps express-rate-limit from decrementing it. */
function uncountedDenial(): Hits {
  return { totalHits: Number.MAX_SAFE_INTEGER, resetTime: new Date() };
}

function digest(text: string): string {
  return createHash("sha256").update(String(text)).digest("hex").slice(0, 32);
}
