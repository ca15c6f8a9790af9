// `#network` for runtimes that have only `fetch`. They may cancel a request's I/O and timers when that request ends, so
// calls share no batch, queue or probe.

import { read, type Call, type NodeResponse } from "../api.js";
import { TidegateError } from "../error.js";
import { credentialHeaders, requestHeaders } from "../headers.js";
import type * as network from "../network.js";
import { rejectOptions, requireOption } from "../options.js";
import type { Node } from "../region.js";
import { now } from "./clock.js";

/** How long a node that has failed is only a last resort. */
const DOWN_MS = 5000;

export const createHost: typeof network.createHost = (url, options) => ({ nodes: [new FetchNode(url, options)] });

export const createCheckSender: typeof network.createCheckSender = (region) => (call) => region.call(call);

export const beforeExit: typeof network.beforeExit = () => {};

class FetchNode implements Node {
  /** Without probes, only a call can discover that a node has recovered. */
  readonly isFrozen = false;
  private downUntil = 0;
  /** The node's address for messages, without a password. */
  private readonly name: string;
  private readonly base: string;
  private readonly connectTimeoutMs: number;
  /** A `#` field keeps the tokens out of `console.log`. */
  readonly #credentials: Record<string, string>;

  constructor(url: string, { tokens, connectTimeoutMs, tls }: network.HostOptions) {
    requireOption(/^https?:\/\/./.test(url), "`url` must begin with http:// or https:// outside Node.js");
    rejectOptions({ tls }, "it needs Node.js");
    const parsed = new URL(url);
    this.name = parsed.origin;
    this.base = parsed.origin + parsed.pathname.replace(/\/$/, "");
    this.connectTimeoutMs = connectTimeoutMs;
    this.#credentials = credentialHeaders(parsed, tokens);
  }

  get isUp(): boolean {
    return now() >= this.downUntil;
  }

  async call<Body>(call: Call<Body>, timeoutMs: number): Promise<NodeResponse<Body>> {
    // `fetch` does not report when it has connected.
    return read(call, await this.send(call, Math.min(this.connectTimeoutMs + timeoutMs, 2 ** 31 - 1)), this.name);
  }

  private async send(call: Call<unknown>, timeoutMs: number): Promise<NodeResponse> {
    const timeout = new AbortController();
    const timer = setTimeout(() => timeout.abort(), timeoutMs);
    try {
      const response = await fetch(this.base + call.path, {
        method: call.body ? "POST" : "GET",
        headers: requestHeaders(call, this.#credentials),
        body: call.body,
        // A redirect would take the tokens elsewhere.
        redirect: "manual",
        signal: timeout.signal,
      });
      const body = await response.text();
      this.downUntil = response.status < 500 ? 0 : now() + DOWN_MS;
      return { status: response.status, headers: Object.fromEntries(response.headers), body, node: this };
    } catch (cause) {
      this.downUntil = now() + DOWN_MS;
      throw timeout.signal.aborted
        ? new TidegateError("timeout", `${this.name}: no response within ${timeoutMs} ms`)
        : new TidegateError("connection", `${this.name}: ${(cause as Error).message}`, { cause });
    } finally {
      clearTimeout(timer);
    }
  }
}
