import { CHECK_PATH, type Answer, type Call } from "./api.js";
import { Breaker } from "./breaker.js";
import type { Deadline } from "./deadline.js";
import { TidegateError } from "./error.js";
import { Semaphore } from "./semaphore.js";
import { Transport, type TlsOptions } from "./transport.js";

/** A call continues this long after its deadline. Otherwise a slow handshake would never yield a connection. */
const OVERDUE_MS = 5000;

/** One node, with its connections and its circuit breaker. */
export class Node {
  readonly breaker = new Breaker();
  readonly transport: Transport;
  private readonly sockets: Semaphore;
  private timelyAnswers = 0;

  constructor(
    url: string,
    private readonly maxSockets: number,
    tls?: TlsOptions,
  ) {
    this.transport = new Transport(url, maxSockets, tls);
    this.sockets = new Semaphore(maxSockets);
  }

  async call<Body>(call: Call<Body>, deadline: Deadline): Promise<Answer<Body>> {
    try {
      const answer = this.parse(call, await this.send(call, deadline));
      this.breaker.recordSuccess();
      return answer;
    } catch (error) {
      if (error instanceof TidegateError && error.code === "rejected") this.breaker.recordSuccess();
      // Without its store, a node fails refunds and queries, but still decides checks.
      else if (call.path === CHECK_PATH) this.breaker.recordFailure(deadline.began);
      throw error;
    }
  }

  private async send<Body>(call: Call<Body>, deadline: Deadline): Promise<Answer<string>> {
    // The wait for a socket does not count while the node answers other checks in time.
    if (!this.sockets.tryAcquire() && !(await this.sockets.wait(deadline, () => this.timelyAnswers))) {
      throw new TidegateError(
        "busy",
        `${this.transport.name}: all ${this.maxSockets} sockets (\`maxSockets\`) were busy`,
      );
    }
    const { answer, abort } = this.transport.send(call.path, call.body);
    let overdue: NodeJS.Timeout | undefined;
    const end = (answered: boolean) => {
      if (answered && !overdue) this.timelyAnswers += 1;
      clearTimeout(overdue);
      this.sockets.release();
    };
    answer.then(
      () => end(true),
      () => end(false),
    );
    const timely = await deadline.race(answer);
    if (timely) return timely;

    overdue = setTimeout(abort, OVERDUE_MS).unref();
    throw new TidegateError("timeout", `${this.transport.name}: no answer within ${deadline.ms} ms (\`timeoutMs\`)`);
  }

  private parse<Body>(call: Call<Body>, { status, headers, body: text }: Answer<string>): Answer<Body> {
    let body;
    try {
      body = JSON.parse(text);
    } catch {
      // The error below quotes the text.
    }
    if (body && call.accepts(status, body)) return { status, headers, body };
    const code = status === 400 && typeof body?.detail === "string" ? "rejected" : "bad_answer";
    throw new TidegateError(
      code,
      `${this.transport.name} answered ${status}: ${text.slice(0, 500).replace(/\s+/g, " ")}`,
    );
  }
}
