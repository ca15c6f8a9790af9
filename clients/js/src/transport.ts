import net from "node:net";
import { connect as connectTls, createSecureContext, type SecureContextOptions } from "node:tls";
import { urlToHttpOptions } from "node:url";
import { CHECK_PATH, LINES_PATH, type NodeResponse, type Call } from "./api.js";
import { Connection, type Endpoint } from "./connection.js";
import { credentialHeaders, requestHeaders, type Tokens } from "./headers.js";
import { requireOption } from "./options.js";
import { immediatesAreFaked } from "./timers.js";

/** The options of `tls.createSecureContext`, such as `ca`, `cert` and `key`, and the name in the node's certificate. */
export type TlsOptions = SecureContextOptions & { servername?: string };

/** The connection pool for one node. The node's semaphores bound its size. */
export class Transport {
  /** The node's address for messages, without a password. */
  readonly name: string;
  /** The name that each new connection resolves, if any. */
  readonly dnsName?: string;
  isClosed = false;
  private readonly basePath: string;
  /** Headers sent with every request. A `#` field keeps the tokens out of `console.log`. */
  readonly #headers: Record<string, string>;
  private readonly endpoint: Endpoint;
  /** A node serves checks faster on a connection that has carried only checks. */
  private readonly idle = { checks: [] as Connection[], others: [] as Connection[] };

  /** With `address`, it connects there, and uses the host in `url` only for HTTP and TLS. */
  constructor(url: string, connectTimeoutMs: number, tokens: Tokens, tls?: TlsOptions, address?: string) {
    requireOption(/^(https?:\/\/|unix:)./.test(url), "`url` must begin with http://, https:// or unix:");
    const [isUnix, secure] = [url.startsWith("unix:"), url.startsWith("https:")];
    requireOption(!tls || secure, "`tls` needs a `url` with https://");
    const parsed = new URL(isUnix ? "http://localhost" : url);
    const { hostname, port = secure ? 443 : 80 } = urlToHttpOptions(parsed);

    this.name = isUnix ? url : parsed.origin + (address ? ` (${address})` : "");
    this.basePath = parsed.pathname.replace(/\/$/, "");
    this.#headers = credentialHeaders(parsed, tokens);

    const target = isUnix ? { path: url.slice("unix:".length) } : { host: address ?? hostname!, port: Number(port) };
    let openSocket = () => net.connect(target);
    if (secure) {
      // SNI does not allow IP addresses.
      const servername = tls?.servername ?? (net.isIP(hostname!) ? undefined : hostname!);
      const options = { ...target, servername, secureContext: createSecureContext(tls) };
      openSocket = () => connectTls(options);
    }
    const needsLookup = !isUnix && !address && !net.isIP(hostname!);
    if (needsLookup) this.dnsName = hostname!;
    const lingering = new Set<Connection>();
    this.endpoint = { name: this.name, origin: parsed.origin, needsLookup, connectTimeoutMs, lingering, openSocket };
  }

  /** Sends a request. It rejects with an `UnsentError` if nothing was written. */
  async send(call: Call<unknown>, timeoutMs: number, onLate?: (response: NodeResponse) => void): Promise<NodeResponse> {
    const { path, body } = call;
    const headers = requestHeaders(call, this.#headers);

    // undici waits for the global `setImmediate` before it reuses a socket, and would hang under fake timers.
    const keepAlive = !immediatesAreFaked();
    const idle = path === CHECK_PATH || path === LINES_PATH ? this.idle.checks : this.idle.others;
    const connection = (keepAlive && idle.pop()) || new Connection(this.endpoint);
    const request = {
      method: body ? "POST" : "GET",
      path: this.basePath + path,
      headers,
      body,
      reset: !keepAlive,
    } as const;
    const response = await connection.send(request, timeoutMs, onLate, call.isBackground);
    if (keepAlive && !this.isClosed) idle.push(connection);
    else connection.close();
    return response;
  }

  /** Returns the status of `GET /healthz`, using a connection that does not keep the process alive. */
  async probe(timeoutMs: number): Promise<number> {
    const connection = new Connection({ ...this.endpoint, openSocket: () => this.endpoint.openSocket().unref() });
    try {
      const path = `${this.basePath}/healthz`;
      const { status } = await connection.send({ method: "GET", path, headers: this.#headers, reset: true }, timeoutMs);
      return status;
    } finally {
      connection.close();
    }
  }

  /** Calls in flight finish first: aborting them would fail checks open, and leak concurrency slots. */
  close(): void {
    this.isClosed = true;
    for (const connection of this.endpoint.lingering) connection.close();
    for (const idle of Object.values(this.idle)) {
      for (const connection of idle.splice(0)) connection.close();
    }
  }
}
