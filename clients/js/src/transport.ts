import http from "node:http";
import https from "node:https";
import { createSecureContext, type SecureContextOptions } from "node:tls";
import { urlToHttpOptions } from "node:url";
import type { Answer } from "./api.js";
import { TidegateError } from "./error.js";

/** A node closes idle connections after 75 s. The client closes them first, so that no check meets that moment. */
const IDLE_MS = 30_000;
const ANSWER_CHARACTERS_MAX = 1 << 20;

/** The options of `tls.createSecureContext`, such as `ca`, `cert` and `key`, and the name in the node's certificate. */
export type TlsOptions = SecureContextOptions & { servername?: string };

/** A failed connection. Only a socket that never `connected` has certainly sent nothing. */
export class ConnectionError extends TidegateError {
  constructor(
    node: string,
    readonly connected: boolean,
    cause: NodeJS.ErrnoException,
  ) {
    super("connection", `${node}: ${cause.message || cause.code}`, { cause });
  }
}

/** HTTP/1.1 with keep-alive to one node. */
export class Transport {
  /** The node's address for messages, without a password. */
  readonly name: string;
  private readonly agent: http.Agent;
  private readonly target: http.RequestOptions;
  private readonly basePath: string = "";

  constructor(url: string, maxSockets: number, tls?: TlsOptions) {
    if (!/^(https?:\/\/|unix:)./.test(url))
      throw new TypeError("tidegate: `url` must begin with http://, https:// or unix:");
    const secure = url.startsWith("https:");
    if (tls && !secure) throw new TypeError("tidegate: `tls` needs a `url` with https://");

    const pool = { keepAlive: true, maxSockets, timeout: IDLE_MS };
    this.agent = secure
      ? new https.Agent({ ...pool, secureContext: createSecureContext(tls), servername: tls?.servername })
      : new http.Agent(pool);
    if (url.startsWith("unix:")) {
      this.name = url;
      this.target = { socketPath: url.slice("unix:".length) };
    } else {
      const parsed = new URL(url);
      const { protocol, hostname, port, auth } = urlToHttpOptions(parsed);
      this.name = parsed.origin;
      this.target = { protocol, hostname, port, auth };
      this.basePath = parsed.pathname.replace(/\/$/, "");
    }
  }

  /** Sends a request. `answer` rejects with a `ConnectionError`, and `abort` closes the connection. */
  send(path: string, body?: string): { answer: Promise<Answer<string>>; abort(): void } {
    const request = http.request({
      ...this.target,
      agent: this.agent,
      method: body ? "POST" : "GET",
      path: this.basePath + path,
      headers: { "content-type": "application/json" },
    });
    const answer = new Promise<Answer<string>>((resolve, reject) => {
      let connected = false;
      const fail = (cause: Error) => reject(new ConnectionError(this.name, connected, cause));
      request.on("error", fail);
      request.on("socket", (socket) => {
        if (socket.pending) socket.once("encrypted" in socket ? "secureConnect" : "connect", () => (connected = true));
        else connected = true;
      });
      request.on("response", (response) => {
        let text = "";
        response.setEncoding("utf8");
        response.on("error", fail);
        response.on("data", (chunk: string) => {
          text += chunk;
          if (text.length > ANSWER_CHARACTERS_MAX) response.destroy(new Error("the answer is too long"));
        });
        response.on("end", () => resolve({ status: response.statusCode ?? 0, headers: response.headers, body: text }));
      });
    });
    request.end(body);
    return { answer, abort: () => request.destroy() };
  }

  close(): void {
    this.agent.destroy();
  }
}
