import { randomBytes } from "node:crypto";
import type { Socket } from "node:net";
import type { buildConnector, Dispatcher } from "undici";
// undici's main module would install its own dispatcher for the application's `fetch`, and Bun replaces it with a stub.
import HttpClient from "undici/lib/dispatcher/client.js";
import type { NodeResponse } from "./api.js";
import { TidegateError, UnsentError } from "./error.js";
import { afterPoll, startTimeout } from "./timers.js";

/** Well below the node's idle timeout of 75 s, so that a check never races with the node closing the connection. */
const KEEP_ALIVE_MS = 30_000;
/** How long a timed-out request stays open, so that slots granted by a late response can be released. */
const LINGER_MS = 30_000;
const MAX_LINGERING = 128;
const MAX_RESPONSE_BYTES = 8 * 1024 * 1024;
/** `getaddrinfo` can report a lack of file descriptors as EBUSY. */
const RESOURCE_ERRORS: unknown[] = ["EMFILE", "ENFILE", "ENOBUFS", "ENOMEM", "EADDRNOTAVAIL", "EBUSY"];

/** If a host has several addresses, `errors` has the failure for each. */
type SocketError = NodeJS.ErrnoException & { errors?: NodeJS.ErrnoException[] };

export interface Endpoint {
  name: string;
  origin: string;
  needsLookup: boolean;
  connectTimeoutMs: number;
  /** Connections that timed out, and are waiting for a late response. */
  lingering: Set<Connection>;
  openSocket(): Socket;
}

/** A keep-alive connection that carries one request at a time, and reconnects on demand. */
export class Connection {
  // undici retains request headers, including the token. A `#` field hides them from `console.log`.
  readonly #http: HttpClient;
  private socket?: Socket;
  private socketWasUsed = false;

  constructor(private readonly endpoint: Endpoint) {
    this.#http = new HttpClient(endpoint.origin, {
      connect: (_options, callback) => this.connect(callback),
      // A late response relies on half-closing a socket that carries only its request.
      allowH2: false,
      // undici's timeouts would blame the node for a blocked event loop.
      headersTimeout: 0,
      bodyTimeout: 0,
      keepAliveTimeout: KEEP_ALIVE_MS,
      keepAliveMaxTimeout: KEEP_ALIVE_MS,
      maxResponseSize: MAX_RESPONSE_BYTES,
    });
  }

  /** Sends a request, and waits `timeoutMs` from when it is written. A failure closes the connection. */
  send(
    request: Dispatcher.DispatchOptions,
    timeoutMs: number,
    onLate?: (response: NodeResponse) => void,
    isBackground = false,
  ): Promise<NodeResponse> {
    const { name, lingering } = this.endpoint;
    return new Promise((resolve, reject) => {
      const headers: Record<string, string> = {};
      const chunks: Buffer[] = [];
      let status = 0;
      let sent = false;
      let timedOut = false;
      let cancelTimeout = () => {};
      // undici is still updating its queue while it runs a callback.
      const closeSoon = () => afterPoll(() => this.close());

      this.#http.dispatch(request, {
        // undici calls this once it has a socket, immediately before writing the request.
        onRequestStart: () => {
          sent = true;
          this.socketWasUsed = true;
          // undici references the socket again for its next request.
          if (isBackground) this.socket?.unref();
          cancelTimeout = startTimeout(timeoutMs, () => {
            reject(new TidegateError("timeout", `${name}: no response within ${timeoutMs} ms (\`timeoutMs\`)`));
            if (!onLate || lingering.size >= MAX_LINGERING) return this.close();
            lingering.add(this);
            timedOut = true;
            // After a half-close, the node skips a check that it has not started, but responds to one that it has.
            this.socket?.end().unref();
            cancelTimeout = startTimeout(LINGER_MS, () => this.close());
          });
        },
        onResponseStart(_controller, statusCode, fields) {
          status = statusCode;
          for (const [field, value] of Object.entries(fields)) {
            // If a header is repeated, the last value applies.
            headers[field] = Array.isArray(value) ? value.at(-1)! : value!;
          }
        },
        onResponseData(_controller, chunk) {
          chunks.push(chunk);
        },
        onResponseEnd: () => {
          cancelTimeout();
          const response = { status, headers, body: Buffer.concat(chunks).toString() };
          if (!timedOut) return resolve(response);
          closeSoon();
          onLate?.(response);
        },
        onResponseError: (_controller, cause) => {
          cancelTimeout();
          closeSoon();
          reject(classify(name, cause, sent));
        },
      });
    });
  }

  close(cause: Error | null = null): void {
    this.endpoint.lingering.delete(this);
    this.#http.destroy(cause, () => {});
  }

  private connect(callback: buildConnector.Callback): void {
    const { name, needsLookup, connectTimeoutMs, openSocket } = this.endpoint;
    let socket: Socket;
    let connecting = true;
    let cancelTimeout = () => {};

    const onConnected = () => {
      connecting = false;
      cancelTimeout();
      // If a socket closes before its first request is written, undici would reconnect without limit.
      this.socketWasUsed = false;
      socket.once("close", () => this.socketWasUsed || this.close(new Error("the connection was closed")));
      this.socket = socket;
      callback(null, socket);
    };
    const onError = (error: SocketError) => {
      if (!connecting) return;
      // Node.js abandons each of a host's addresses on a plain timer, which a blocked event loop also trips.
      if (error.errors?.some(({ code }) => code === "ETIMEDOUT")) return attempt();
      connecting = false;
      cancelTimeout();
      socket.destroy();
      callback(error, null);
    };
    const attempt = () => {
      socket = openSocket().setNoDelay().on("error", onError);
      socket.once("encrypted" in socket ? "secureConnect" : "connect", onConnected);
    };
    const armTimeout = () => {
      if (!connecting) return;
      const message = `${name}: no connection within ${connectTimeoutMs} ms (\`connectTimeoutMs\`)`;
      cancelTimeout = startTimeout(connectTimeoutMs, () => onError(new UnsentError("timeout", message)));
    };

    attempt();
    // A DNS lookup queues in the thread pool, behind work such as password hashing. That delay is local, so the
    // timeout starts once a trivial job has made it through the same queue.
    if (needsLookup) randomBytes(1, armTimeout);
    else armTimeout();
  }
}

function classify(node: string, cause: SocketError, sent: boolean): TidegateError {
  if (cause instanceof UnsentError) return cause;
  const isLocal = (cause.errors ?? [cause]).every(({ code }) => RESOURCE_ERRORS.includes(code));
  const ErrorType = sent ? TidegateError : UnsentError;
  return new ErrorType(isLocal ? "busy" : "connection", `${node}: ${cause.message || cause.code}`, { cause });
}
