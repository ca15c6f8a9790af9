import type { Deadline } from "./deadline.js";

/** A semaphore whose waiters leave at their deadline. The queue of `http.Agent` would grow while a node hangs. */
export class Semaphore {
  private readonly waiters = new Set<() => void>();

  constructor(private free: number) {}

  tryAcquire(): boolean {
    if (this.free === 0) return false;
    this.free -= 1;
    return true;
  }

  /** Waits for a released permit. Resolves to `false` at the deadline, which begins anew when `progress` changes. */
  async wait(deadline: Deadline, progress: () => number): Promise<boolean> {
    let waiter!: () => void;
    await deadline.race(new Promise<void>((resolve) => this.waiters.add((waiter = resolve))), progress);
    // `release` removes the waiter that receives the permit.
    return !this.waiters.delete(waiter);
  }

  release(): void {
    const [first] = this.waiters;
    if (first) {
      this.waiters.delete(first);
      first();
    } else {
      this.free += 1;
    }
  }
}
