const STEPS = 5;
const EXTENSION_MAX_MS = 1000;

/**
 * The deadline of a call. It leaves out delays in this process, so that a burst does not pass by failing open.
 *
 * After a blocked event loop, a single timer would fire before the client has sent the check or read the answer.
 * So the time passes in steps, and a blocked loop uses only one step.
 */
export class Deadline {
  readonly began = performance.now();
  private leftMs: number;

  constructor(readonly ms: number) {
    this.leftMs = ms;
  }

  /**
   * Resolves to the result of `work`, or to `undefined` at the deadline. The work continues.
   * The time begins anew whenever the result of `progress` changes.
   */
  race<T>(work: Promise<T>, progress = () => 0): Promise<T | undefined> {
    let seen = progress();
    const restartOnProgress = () => {
      if (progress() !== seen) this.leftMs = this.ms;
      seen = progress();
    };
    let timer: NodeJS.Timeout;
    return new Promise<T | undefined>((resolve, reject) => {
      const step = (usedMs: number) => {
        this.leftMs -= usedMs;
        restartOnProgress();
        const untilLatestMs = this.began + this.ms + EXTENSION_MAX_MS - performance.now();
        const stepMs = Math.ceil(Math.min(this.leftMs, this.ms / STEPS, untilLatestMs));
        if (stepMs > 0) timer = setTimeout(step, stepMs, stepMs);
        // The event loop reads sockets between timers and immediates, so an answer that has arrived wins.
        else setImmediate(resolve, undefined);
      };
      step(0);
      work.then(resolve, reject);
    }).finally(() => {
      clearTimeout(timer);
      restartOnProgress();
    });
  }
}
