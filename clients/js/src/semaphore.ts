import { UnsentError } from "./error.js";

const MAX_QUEUED_PERMITS = 10_000;

interface Waiter {
  permits: number;
  resolve(): void;
  reject(error: Error): void;
}

/** A weighted FIFO semaphore with a bounded queue. Waiting has no timeout, because it says nothing about the node. */
export class Semaphore {
  private readonly waiters = new Set<Waiter>();
  private queuedPermits = 0;

  constructor(private free: number) {}

  /** Takes permits. Returns a promise only if the caller has to wait, and throws if the queue is full. */
  acquire(permits: number): Promise<void> | undefined {
    if (this.free >= permits && this.waiters.size === 0) {
      this.free -= permits;
      return undefined;
    }
    if (this.queuedPermits + permits > MAX_QUEUED_PERMITS) {
      throw new UnsentError(
        "busy",
        `the queue of ${MAX_QUEUED_PERMITS} calls is full: shed load or raise \`maxChecks\``,
      );
    }
    this.queuedPermits += permits;
    return new Promise((resolve, reject) => this.waiters.add({ permits, resolve, reject }));
  }

  release(permits: number): void {
    this.free += permits;
    for (const waiter of this.waiters) {
      if (waiter.permits > this.free) break;
      this.free -= waiter.permits;
      this.queuedPermits -= waiter.permits;
      this.waiters.delete(waiter);
      waiter.resolve();
    }
  }

  rejectWaiters(error: Error): void {
    for (const { reject } of this.waiters) reject(error);
    this.waiters.clear();
    this.queuedPermits = 0;
  }
}
