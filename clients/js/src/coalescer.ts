import * as api from "./api.js";
import type { Node, Region } from "./region.js";
import { afterPoll } from "./timers.js";

const MAX_LINES = 32;
/** The status of a coalesced check that must wait for quota and has not been charged. */
const TOO_EARLY = 425;

interface Waiter {
  call: api.Call<api.Decision>;
  resolve(response: api.NodeResponse<api.Decision> | Promise<api.NodeResponse<api.Decision>>): void;
  reject(error: unknown): void;
}

/** Coalesces checks made within two event loop iterations into one request. */
export class Coalescer {
  private readonly maxLines: number;
  private waiters: Waiter[] = [];
  private bytes = 0;

  constructor(
    private readonly region: Region,
    maxChecks: number,
  ) {
    this.maxLines = Math.min(MAX_LINES, maxChecks);
  }

  check(call: api.Call<api.Decision>): Promise<api.NodeResponse<api.Decision>> {
    // The idempotency key and the trace context are headers, so they would apply to every coalesced check.
    if (call.idempotencyKey || api.isSampled(call)) return this.region.call(call);
    const bytes = Buffer.byteLength(call.body!) + 1;
    if (this.waiters.length === this.maxLines || this.bytes + bytes > api.MAX_BODY_BYTES) this.flush();
    if (this.waiters.length === 0) afterPoll(() => this.flushSoon());
    this.bytes += bytes;
    return new Promise((resolve, reject) => this.waiters.push({ call, resolve, reject }));
  }

  /**
   * Several checks at once mean that more are likely to have arrived meanwhile, and a request costs far more than a
   * line. So they wait for one more poll, which does not block. A lone check never waits.
   */
  private flushSoon(): void {
    const { length } = this.waiters;
    if (length > 1 && length < this.maxLines) afterPoll(() => this.flush());
    else this.flush();
  }

  private flush(): void {
    const { waiters } = this;
    this.waiters = [];
    this.bytes = 0;
    const [first, second] = waiters;
    if (second) {
      const calls = waiters.map(({ call }) => call);
      const combined = api.lines(calls);
      combined.onLate = (late) =>
        combined.read(late)?.forEach((line, index) => calls[index]!.onLate?.({ ...line, node: late.node }));
      this.region.call(combined).then(
        ({ body: lines, node }) => waiters.forEach((waiter, index) => this.deliver(waiter, lines[index]!, node)),
        (error) => waiters.forEach(({ reject }) => reject(error)),
      );
    } else if (first) {
      this.region.call(first.call).then(first.resolve, first.reject);
    }
  }

  private deliver({ call, resolve, reject }: Waiter, line: api.NodeResponse, node?: Node): void {
    line.node = node;
    try {
      resolve(line.status === TOO_EARLY ? this.region.call(call) : api.read(call, line, "a node"));
    } catch (error) {
      reject(error);
    }
  }
}
