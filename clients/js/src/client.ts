import { createCheckSender, createHost } from "#network";
import * as api from "./api.js";
import { mayFailOpen, throttledWarning, TidegateError } from "./error.js";
import { rejectOptions, requireOption } from "./options.js";
import { RecentDenials } from "./outage/denials.js";
import { Outbox } from "./outage/outbox.js";
import { Region, type Node } from "./region.js";
import { Reservation } from "./reservation.js";
import { resultOfResponse, resultOfError, type CheckResult, type OnFailure } from "./result.js";
import type { TlsOptions } from "./transport.js";
import { afterTransfers, shape, untilAllowed } from "./waiting.js";

/** How long the middleware's concurrency slots outlive a process that dies. */
const SLOT_TTL_MS = 45_000;
/** @internal Marks a check of the middleware. Its slots renew themselves until they are released, and it calls `finish`. */
export const RENEWS = Symbol("renews its slots");

type DecisionCall = api.Call<api.Decision>;

export interface ClientOptions {
  /** The nodes of this region: `http://…`, `https://…` or `unix:PATH`. Default: `TIDEGATE_URL`. */
  url?: string | readonly string[];
  /** The service token, for `report`, `reset` and limits in a request. */
  token?: string;
  /** The check token, if the nodes set `listen.check_token_file`. */
  checkToken?: string;
  /** How long to wait for a response once the request is written. Delays in this process do not count. Default: 1 s. */
  timeoutMs?: number;
  /** How long to wait for DNS, TCP and TLS before trying the next node. Default: 500 ms. */
  connectTimeoutMs?: number;
  /**
   * Whether to allow (`open`) or deny (`closed`) requests when no node is available.
   * Default: `open` for `check`, and `closed` for `reserve` and `acquire`.
   */
  onFailure?: OnFailure;
  /** Called on every failure. By default, logs to stderr at most once every 10 s per error code. */
  onError?: (error: TidegateError) => void;
  /** Maximum number of in-flight checks per node. Default: 64. */
  maxChecks?: number;
  tls?: TlsOptions;
}

export interface CheckOptions extends api.CheckRequest {
  /** Overrides the client's `onFailure` for this request. */
  onFailure?: OnFailure;
  /** @internal */
  [RENEWS]?: boolean;
}

export interface AcquireOptions extends CheckOptions {
  /** The longest time to wait. */
  timeoutMs: number;
  /** Aborts the wait once any in-flight check has finished. */
  signal?: AbortSignal;
}

export interface ReserveOptions extends CheckOptions {
  /** How long the reservation survives once this process stops renewing it. Default: 5 minutes. */
  ttlMs?: number;
  /** Whether held units are charged or refunded on expiry. Default: `charge`. */
  onExpiry?: "refund" | "charge";
}

/** A client for the nodes of one region. Keep it for the life of the process. */
export class Client {
  private readonly region: Region;
  private readonly checkSender: (call: DecisionCall) => Promise<api.NodeResponse<api.Decision>>;
  /** @internal Undefined unless the application has chosen. */
  readonly onFailure?: OnFailure;
  private readonly onError: (error: TidegateError) => void;
  /** A test double has none, so that each of its results depends only on its current state. */
  private readonly outage?: { denials: RecentDenials; outbox: Outbox };

  constructor(options?: ClientOptions);
  /** @internal */
  constructor(options: ClientOptions, testNode: Node);
  constructor(options: ClientOptions = {}, testNode?: Node) {
    const {
      url = urlsFromEnvironment(),
      token,
      checkToken,
      timeoutMs = 1000,
      connectTimeoutMs = 500,
      onFailure,
      onError,
      maxChecks = 64,
      tls,
      ...others
    } = options;
    rejectOptions(others);
    requireOption(
      !!testNode || url.length > 0,
      'pass `url` or set TIDEGATE_URL: name a node, such as "http://127.0.0.1:8080"',
    );
    const tokens = { token: token?.trim(), checkToken: checkToken?.trim() };
    for (const [name, text = ""] of Object.entries(tokens)) {
      requireOption(/^[ -~]*$/.test(text), `\`${name}\` must be one line of ASCII characters`);
    }
    for (const [name, ms] of Object.entries({ timeoutMs, connectTimeoutMs })) {
      requireOption(ms > 0 && ms < 2 ** 31, `\`${name}\` must be a positive number below 2^31`);
    }
    requireOption(Number.isInteger(maxChecks) && maxChecks > 0, "`maxChecks` must be a positive whole number");
    if (onFailure !== undefined) requireOnFailure(onFailure);
    const hostOptions = { tokens, connectTimeoutMs, maxChecks, tls };
    const hosts = testNode ? [{ nodes: [testNode] }] : [url].flat().map((each) => createHost(each, hostOptions));
    const log = (error: TidegateError) => this.log(error);
    this.region = new Region(hosts, timeoutMs, log);
    this.checkSender = testNode ? (call) => this.region.call(call) : createCheckSender(this.region, maxChecks);
    this.onFailure = onFailure;
    this.onError = onError ?? throttledWarning();
    if (!testNode) {
      const denials = new RecentDenials();
      this.outage = { denials, outbox: new Outbox(this.region, log, () => denials.endOutage()) };
    }
  }

  /** Checks a request, and charges it if it is admitted. A failure is a result, not an exception. */
  async check(options: CheckOptions): Promise<CheckResult> {
    const { onFailure = this.onFailure ?? "open", [RENEWS]: renews, ...request } = options;
    const { result, grantor } = await this.decide(
      () => api.check(request, renews ? SLOT_TTL_MS : undefined),
      onFailure,
      renews,
    );
    const receipt = result.decision?.receipt;
    if (receipt) result.finish = (status) => this.redeem(receipt, status, grantor);
    const token = result.decision?.reservation;
    if (token) {
      const log = (error: TidegateError) => this.log(error);
      const slots = renews && new Reservation(result, {}, SLOT_TTL_MS, this.region, grantor, log, Infinity);
      const release = async () => this.release(slots ? await slots.stopRenewing() : token, grantor);
      let released: Promise<void> | undefined;
      result.release = () => (released ??= release());
    }
    return result;
  }

  /** Waits until a request is allowed. Throws `NotAllowedError` as soon as it cannot succeed within the timeout. */
  async acquire({
    timeoutMs,
    signal,
    onFailure = this.onFailure ?? "closed",
    ...request
  }: AcquireOptions): Promise<CheckResult> {
    requireOption(timeoutMs >= 0, "`acquire` needs `timeoutMs`, the longest time to wait");
    return untilAllowed(() => this.check({ ...request, onFailure }), timeoutMs, signal);
  }

  /** Holds an estimate while `block` runs, and settles when it ends or throws. A denial is a `NotAllowedError`. */
  reserve<T>(request: ReserveOptions, block: (reservation: Reservation) => T | Promise<T>): Promise<T>;
  /** Holds an estimate until `await using`, `settle` or `cancel` ends it. A denial is a `NotAllowedError`. */
  reserve(request: ReserveOptions): Promise<Reservation>;
  async reserve(options: ReserveOptions, block?: (reservation: Reservation) => unknown): Promise<unknown> {
    const { ttlMs = 300_000, onExpiry = "charge", onFailure = this.onFailure ?? "closed", ...request } = options;
    let grantor: Node | undefined;
    const result = await afterTransfers(async () => {
      const decided = await this.decide(() => api.reserve(request, ttlMs, onExpiry), onFailure);
      grantor = decided.grantor;
      return decided.result;
    });
    const log = (error: TidegateError) => this.log(error);
    const reservation = new Reservation(result, { ...request.costs }, ttlMs, this.region, grantor, log);
    await shape(result);
    if (!block) return reservation;
    try {
      return await block(reservation);
    } finally {
      await reservation.settle();
    }
  }

  /** Makes up to 1,000 checks. Like `usage`, `report` and `reset`, it throws a `TidegateError` if it fails. */
  async batch(
    requests: Omit<api.CheckRequest, "idempotencyKey" | "traceparent" | "requestId">[],
  ): Promise<api.Decision[]> {
    return (await this.call(() => this.region.call(api.batch(requests)))).results;
  }

  /** Returns a caller's current usage without charging anything. */
  usage(attributes: api.Attributes): Promise<api.Usage> {
    return this.call(() => this.region.call(api.usage(attributes)));
  }

  /** Records usage after the fact, even if it exceeds the limit. `allowed` indicates whether quota remains. */
  report(request: api.CheckRequest): Promise<api.Decision> {
    return this.call(() => this.region.call(api.report(request)));
  }

  /** Resets a caller's usage, for example after a successful login. `limit` is a name or a per-request limit. */
  async reset(attributes: api.Attributes, limit: string | api.RequestLimit, policy?: string): Promise<void> {
    await this.call(() => this.region.call(api.reset(attributes, limit, policy)));
  }

  /**
   * Delivers the checks that failed open, for at most 5 s, and logs those that remain. Then it stops health probes, and
   * closes connections once idle. It never rejects.
   */
  async close(): Promise<void> {
    await this.outage?.outbox.drain({ waitForNode: true });
    for (const host of this.region.hosts) host.close?.();
  }

  /** @internal Reports an adapter's hit. A request is waiting for it, so like a check it avoids frozen nodes. */
  reportHit(request: api.CheckRequest): Promise<api.Decision> {
    return this.call(() => this.region.call({ ...api.report(request), checks: 1 }));
  }

  /** Refunds one hit on behalf of an adapter. */
  async refund(request: api.CheckRequest, windowId: number): Promise<void> {
    await this.call(() => this.region.call(api.refund({ ...request, cost: 1, window_id: windowId })));
  }

  /** @internal Passes an error to `onError`, and returns it. */
  log(error: TidegateError): TidegateError {
    // An error in the callback must not affect the response.
    (async () => this.onError(error))().catch((thrown) => console.error("tidegate: `onError` failed:", thrown));
    return error;
  }

  /** Makes a call release the slots or reservation of a response that arrives after its timeout. */
  private releaseIfLate(call: api.Call<api.Decision>): api.Call<api.Decision> {
    call.onLate = (late) => {
      const token = call.read(late)?.reservation;
      if (token) void this.release(token, late.node);
    };
    return call;
  }

  private async release(token: string, grantor?: Node): Promise<void> {
    try {
      await this.region.callWithRetries(api.release(token), grantor);
    } catch (cause) {
      const message = `a reservation or concurrency slot stays taken until it expires: ${(cause as Error).message}`;
      this.log(new TidegateError("unsettled", message, { cause }));
    }
  }

  private async redeem(receipt: string, status: number, grantor?: Node): Promise<void> {
    const call = api.redeem(receipt, status);
    try {
      if (call) await this.region.callWithRetries(call, grantor);
    } catch (cause) {
      const message = `a request with a free status is billed: ${(cause as Error).message}`;
      this.log(new TidegateError("unsettled", message, { cause }));
    }
  }

  /** Sends a call. Failures are logged and thrown. */
  private async call<Body>(send: () => Promise<api.NodeResponse<Body>>): Promise<Body> {
    try {
      return (await send()).body;
    } catch (error) {
      throw error instanceof TidegateError ? this.log(error) : error;
    }
  }

  /**
   * Sends a check or a reservation. Failures are logged and returned as a result. With `willFinish`, a check that fails
   * open is delivered only once its status is known.
   */
  private async decide(
    create: () => DecisionCall,
    onFailure: OnFailure,
    willFinish = false,
  ): Promise<{ result: CheckResult; grantor?: Node }> {
    requireOnFailure(onFailure);
    const { denials, outbox } = this.outage ?? {};
    // A response that was already in transit when an outage began does not end it.
    const beganInOutage = denials?.inOutage;
    let call, result, grantor;
    try {
      call = this.releaseIfLate(create());
      const response = await (call.path === api.CHECK_PATH ? this.checkSender(call) : this.region.call(call));
      if (beganInOutage) denials?.endOutage();
      denials?.record(call.body!, response);
      result = resultOfResponse(response);
      grantor = response.node;
    } catch (error) {
      if (!(error instanceof TidegateError)) throw error;
      const denial = call && mayFailOpen(error) && denials?.recall(call.body!);
      if (denial) this.log(error);
      result = denial ? resultOfResponse(denial) : resultOfError(error, onFailure);
      let unbilled = result.allowed ? call : undefined;
      const deliver = async (status: number) => {
        if (unbilled) outbox?.add(unbilled, error, status);
        unbilled = undefined;
      };
      if (willFinish) result.finish = deliver;
      else void deliver(200);
    }
    if (result.error && result.allowed) {
      const { code, message } = result.error;
      this.log(new TidegateError(code, `failing open: ${message}`, { cause: result.error }));
    } else if (result.error) {
      this.log(result.error);
    }
    return { result, grantor };
  }
}

function urlsFromEnvironment(): string[] {
  // Most edge runtimes have no `process`.
  const urls = globalThis.process?.env?.TIDEGATE_URL?.split(",") ?? [];
  return urls.map((url) => url.trim()).filter(Boolean);
}

export function requireOnFailure(value: unknown): void {
  requireOption(value === "open" || value === "closed", '`onFailure` must be "open" or "closed"');
}

/** Options for a new client, or a client that several limiters share. */
export type ClientSource<Options = ClientOptions> = (Options & { client?: undefined }) | { client: Client };

export function clientFrom({ client, ...options }: ClientOptions & { client?: Client }): Client {
  if (!client) return new Client(options);
  rejectOptions(options, "`client` has its own options, and the node's policy has the limits");
  return client;
}
