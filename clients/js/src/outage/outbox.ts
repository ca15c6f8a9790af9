import { delay, now } from "#clock";
import { beforeExit } from "#network";
import * as api from "../api.js";
import { UnsentError, type TidegateError } from "../error.js";
import { randomId } from "../random.js";
import type { Region } from "../region.js";
import { Unbilled } from "./unbilled.js";

const MAX_BYTES = 16 * 1024 * 1024;
const ENTRY_BYTES = 200;
/** A node rejects a delivery of more checks. */
const MAX_CHECKS = 1_000_000_000;
const PARALLEL_DELIVERIES = 4;
/** A round ends after this many failures in a row, so that a struggling node does not get the whole backlog. */
const MAX_FAILURES = 8;
const ROUND_INTERVAL_MS = 250;
const MAX_BACKOFF_MS = 1500;
/** A node forgets idempotency keys, so a later attempt could be billed again. */
const GIVE_UP_MS = 600_000;
const CLOSE_MS = 5000;

/** Equal checks. Those in `delivery` may have reached a node, so its key and count never change. */
interface Entry {
  body: string;
  /** The status of their responses, or 0 if it is never free. */
  status: number;
  waiting: number;
  delivery?: { key: string; count: number; giveUpAt: number; retryAt: number; backoffMs: number };
}

/** Keeps the checks that failed open, and delivers them once a node is back. */
export class Outbox {
  private readonly entries = new Map<string, Entry>();
  private bytes = 0;
  private readonly unbilled: Unbilled;
  private isRunning = false;
  private round?: Promise<boolean>;
  private readonly onExit = () => void this.drain({ waitForNode: false });

  constructor(
    private readonly region: Region,
    log: (error: TidegateError) => void,
    private readonly onResponse: () => void,
  ) {
    this.unbilled = new Unbilled(log);
  }

  /** Takes a call that failed open with `error`. */
  add(call: api.Call<unknown>, error: TidegateError, responseStatus: number): void {
    const body = call.body!;
    beforeExit(this.onExit, true);
    if (!(error instanceof UnsentError)) return this.unbilled.add("sent", body);
    if (call.path !== api.CHECK_PATH) return this.unbilled.add("reserved", body);
    if (call.idempotencyKey) return this.unbilled.add("keyed", body);

    const status = responseStatus < 300 ? 0 : responseStatus;
    const entry = this.entries.get(nameOf({ body, status }));
    if (entry) return void (entry.waiting += 1);
    const bytes = sizeOf(body);
    if (this.bytes + bytes > MAX_BYTES) return this.unbilled.add("full", body);
    this.entries.set(nameOf({ body, status }), { body, status, waiting: 1 });
    this.bytes += bytes;
    if (!this.isRunning) void this.run();
  }

  /** Delivers for at most 5 s, and logs what is left. Unless `waitForNode` is set, it stops if no node is reachable. */
  async drain({ waitForNode }: { waitForNode: boolean }): Promise<void> {
    if (this.entries.size > 0) {
      const timer = new AbortController();
      // Deliveries do not keep the process alive, but this timer does.
      const expired = delay(CLOSE_MS, { signal: timer.signal }).catch(() => {});
      await Promise.race([this.deliverAll(waitForNode), expired]);
      timer.abort();
    }
    for (const { body, waiting, delivery } of this.entries.values()) {
      if (delivery) this.unbilled.add("unconfirmed", body, delivery.count);
      if (waiting > 0) this.unbilled.add("closed", body, waiting);
    }
    this.entries.clear();
    this.bytes = 0;
    this.unbilled.flush();
    beforeExit(this.onExit, false);
  }

  private async run(): Promise<void> {
    this.isRunning = true;
    do await delay(ROUND_INTERVAL_MS, { ref: false }).then(() => this.deliverAll(true));
    while (this.entries.size > 0);
    this.isRunning = false;
  }

  private async deliverAll(waitForNode: boolean): Promise<void> {
    for (;;) {
      const reachable = await (this.round ??= this.deliverRound().finally(() => (this.round = undefined)));
      if (this.entries.size === 0 || !(reachable || waitForNode)) return;
      await delay(ROUND_INTERVAL_MS, { ref: false });
    }
  }

  /** Attempts the entries that are due. Resolves to `false` if no node was reachable. */
  private async deliverRound(): Promise<boolean> {
    const entries = this.entries.values();
    let failures = 0;
    let reachable = true;
    const work = async () => {
      for (const entry of entries) {
        if (!reachable || failures >= MAX_FAILURES) return;
        if (entry.delivery && now() < entry.delivery.retryAt) continue;
        const outcome = await this.deliver(entry);
        if (outcome === "unsent") reachable = false;
        failures = outcome === "done" ? 0 : failures + 1;
      }
    };
    await Promise.all(Array.from({ length: PARALLEL_DELIVERIES }, work));
    return reachable;
  }

  private async deliver(entry: Entry): Promise<"done" | "failed" | "unsent"> {
    const { body, status } = entry;
    const isFirst = !entry.delivery;
    if (!entry.delivery) {
      const key = randomId() + randomId();
      const count = Math.min(entry.waiting, MAX_CHECKS);
      entry.delivery = { key, count, giveUpAt: now() + GIVE_UP_MS, retryAt: 0, backoffMs: 0 };
      entry.waiting -= count;
    }
    const { delivery } = entry;
    const { key, count } = delivery;
    if (now() >= delivery.giveUpAt) {
      this.unbilled.add("unconfirmed", body, count);
      return this.finish(entry);
    }

    const result = await this.region.call(api.deliver(body, count, status, key)).catch((error: Error) => error);
    // The client has closed meanwhile, and has logged the entry.
    if (this.entries.get(nameOf(entry)) !== entry) return "done";
    if (result instanceof UnsentError) {
      if (isFirst) Object.assign(entry, { waiting: entry.waiting + count, delivery: undefined });
      return "unsent";
    }
    if (result instanceof Error) {
      delivery.backoffMs = Math.min(2 * delivery.backoffMs || ROUND_INTERVAL_MS, MAX_BACKOFF_MS);
      delivery.retryAt = now() + delivery.backoffMs;
      // At the end of the queue, it cannot hold up the others.
      this.entries.delete(nameOf(entry));
      this.entries.set(nameOf(entry), entry);
      return "failed";
    }
    this.onResponse();
    const { accepted } = result.body;
    if (accepted === undefined) this.unbilled.add("rejected", body, count);
    else if (accepted < count) this.unbilled.add("refused", body, count - accepted);
    return this.finish(entry);
  }

  private finish(entry: Entry): "done" {
    entry.delivery = undefined;
    if (entry.waiting === 0 && this.entries.delete(nameOf(entry))) this.bytes -= sizeOf(entry.body);
    return "done";
  }
}

function nameOf({ body, status }: Pick<Entry, "body" | "status">): string {
  return `${status} ${body}`;
}

function sizeOf(body: string): number {
  return new TextEncoder().encode(body).length + ENTRY_BYTES;
}
