// Framework-independent middleware logic.

import { AddressResolver } from "./address.js";
import { PROBLEM_TYPE, type Attributes } from "./api.js";
import { isPlainObject, normalizeAttributes } from "./attributes.js";
import { clientFrom, RENEWS, requireOnFailure, type ClientOptions, type ClientSource } from "./client.js";
import { INVALID_ADDRESS, parseAddress } from "./forwarded.js";
import { rejectOptions, requireOption } from "./options.js";
import { recallPass, recordPass, type Checked, type Pass } from "./passes.js";
import { problemOf, type Problem } from "./problem.js";
import { finish, HEADERS, NotAllowedError, type CheckResult, type OnFailure } from "./result.js";
import { Slot, type Exchange } from "./slot.js";
import { activeTraceparent } from "./tracing.js";
import { shape } from "./waiting.js";

type Callback<Req, Res, T> = (request: Req, response: Res) => T | Promise<T>;
/** A callback that also receives the normalized `route`. */
type RouteCallback<Req, Res, T> = (request: Req, response: Res, route: string) => T | Promise<T>;
type Value = string | string[] | number | { toHexString(): string } | null | undefined;
type Key = Value | Record<string, Value>;
type Message = string | Record<string, unknown>;
export type Next = (error?: unknown) => void;

export type LimiterOptions<Req, Res> = ClientSource<Omit<ClientOptions, "onFailure">> & {
  /** Identifies the caller. Return a string to set `api_key`, or an object to set any attributes. */
  key?: RouteCallback<Req, Res, Key>;
  /** The express-rate-limit equivalent of `key`. Always sets the `api_key` attribute. */
  keyGenerator?: RouteCallback<Req, Res, Value>;
  /**
   * The proxies whose `X-Forwarded-For` is trusted: addresses, CIDR ranges, or `"unix"` for a peer on a Unix socket.
   * Default: the framework's own setting.
   */
  trustedProxies?: readonly string[];
  /**
   * A header with the client's address: `Forwarded`, or one with a single address, such as `CF-Connecting-IP`. Without
   * `trustedProxies`, it is read from any peer.
   */
  ipHeader?: string;
  /** The units that a request uses, from 0 to 2^53 - 1. Default: 1. */
  cost?: number | RouteCallback<Req, Res, number>;
  /** Lets a request pass without a check. It is not called for an ambiguous path. */
  skip?: RouteCallback<Req, Res, boolean>;
  /** Whether to allow (`open`) or deny (`closed`) when no node is available. Default: from `client`, or `open`. */
  onFailure?: OnFailure | RouteCallback<Req, Res, OnFailure>;
  /** The status code for denied requests. Default: 429. */
  statusCode?: number;
  /** The response body for denied requests. An object is sent as JSON. Default: RFC 9457 problem details. */
  message?: Message | Callback<Req, Res, Message>;
  /** The 503 response body if the node's store fails or the client fails closed. An object is sent as JSON. */
  unavailableMessage?: Message | Callback<Req, Res, Message>;
  /** Sends the response to a denied request. */
  handler?: (request: Req, response: Res, next: Next, options: { statusCode: number; message: Message }) => unknown;
  /** Sends `RateLimit` and `RateLimit-Policy`. Default: true. */
  standardHeaders?: boolean | "draft-8";
  /** Sends `X-RateLimit-*`. Default: true. */
  legacyHeaders?: boolean;
  /** The request property that receives a `RateLimitInfo`. Default: `rateLimit`. */
  requestPropertyName?: string;
  /** The express-rate-limit equivalent of `onFailure`: `true` fails open, and `false` fails closed. */
  passOnStoreError?: boolean;
};

/** The result of a request's check. It includes the express-rate-limit fields if a limit applies. */
export type RateLimitInfo = CheckResult & { limit?: number; used?: number; remaining?: number; resetTime?: Date };

/** The adapter that reads a framework's requests and writes its responses. */
export interface Framework<Req, Res> extends Responses<Res> {
  describe(request: Req): Record<"route" | "method" | "ip", string | undefined>;
  /** Whether the framework's own setting makes the peer a trusted proxy. */
  trustsPeer(request: Req): boolean;
  /** Returns the underlying Node.js objects. */
  unwrap(request: Req, response: Res): Exchange;
}

export interface Responses<Res> {
  hasResponded(response: Res): boolean;
  setHeader(response: Res, name: string, value: string): void;
  /** Sends text or JSON. The content type is inferred unless `type` is given. */
  send(response: Res, status: number, body: Message, type?: string): void;
}

/** Sends the response for a `NotAllowedError`. Returns `false` if the error was not handled. */
export function sendError<Res>(framework: Responses<Res>, error: unknown, response: Res): boolean {
  if (!(error instanceof NotAllowedError) || framework.hasResponded(response)) return false;
  for (const [name, value] of Object.entries(error.headers)) framework.setHeader(response, name, value);
  framework.send(response, error.status, error.result.problem, PROBLEM_TYPE);
  return true;
}

export function createLimiter<Req extends object, Res>(
  options: LimiterOptions<Req, Res>,
  framework: Framework<Req, Res>,
) {
  const {
    key,
    keyGenerator,
    trustedProxies,
    ipHeader,
    cost = 1,
    skip,
    onFailure,
    statusCode = 429,
    message,
    unavailableMessage,
    handler,
    standardHeaders = true,
    legacyHeaders = true,
    requestPropertyName = "rateLimit",
    passOnStoreError,
    ...source
  } = options;
  for (const [name, value] of Object.entries({ key, keyGenerator, skip, handler })) {
    requireOption(value === undefined || typeof value === "function", `\`${name}\` must be a function`);
  }
  requireOption(
    [true, false, "draft-8"].includes(standardHeaders),
    '`standardHeaders` must be true, false or "draft-8"',
  );
  if (key) rejectOptions({ keyGenerator }, "`key` replaces it");
  if (onFailure !== undefined && typeof onFailure !== "function") requireOnFailure(onFailure);
  if (source.client || onFailure) rejectOptions({ passOnStoreError }, "`onFailure` replaces it");
  const client = clientFrom(passOnStoreError === false ? { ...source, onFailure: "closed" } : source);
  const addresses = new AddressResolver(trustedProxies, ipHeader, (error) => client.log(error));
  const slots = new WeakMap<Req, Slot>();
  const nodes = source.client ?? String(source.url);

  const headerNames = HEADERS.filter((name) =>
    name.startsWith("x-ratelimit") ? legacyHeaders : name === "retry-after" || standardHeaders,
  );

  /** Resolves to `true` if the request may proceed. Otherwise sends an error response. */
  async function admit(request: Req, response: Res, next: Next): Promise<boolean> {
    const { route = "", method, ip } = framework.describe(request);
    // An ambiguous path has no route. It would pass a `skip` such as `route !== "/login"`.
    if (route && skip && (await skip(request, response, route))) return true;

    const exchange = framework.unwrap(request, response);
    const caller = key
      ? await key(request, response, route)
      : { api_key: await keyGenerator?.(request, response, route) };
    const overrides = normalizeAttributes(isPlainObject(caller) ? caller : { api_key: caller });
    const address = overrides.ip
      ? parseAddress(overrides.ip)
      : addresses.resolve(exchange.incoming, ip, () => framework.trustsPeer(request));
    if (address === INVALID_ADDRESS) return badRequest(response, "The client address is missing or malformed.");
    const attributes: Attributes = { route, method: method?.toUpperCase(), ...overrides, ip: address };
    if (!attributes.route) return badRequest(response, "The path is ambiguous.");

    const units = typeof cost === "function" ? await cost(request, response, attributes.route) : cost;
    const mode = typeof onFailure === "function" ? await onFailure(request, response, attributes.route) : onFailure;
    const check = { attributes, cost: units, onFailure: mode ?? client.onFailure ?? "open" };
    const pass = { limiter: middleware, nodes, caller: overrides, check };
    const earlier = recallPass(exchange.incoming, pass);
    const { result, slot } = earlier ?? (await send(exchange, pass));
    if (slot) slots.set(request, slot);
    (request as Record<string, unknown>)[requestPropertyName] = infoOf(result);
    const proceed = () => result.allowed && (slot?.handOver() ?? true);

    // Another middleware, such as a timeout, may have responded during the check.
    if (framework.hasResponded(response)) return proceed();
    for (const name of headerNames) {
      const value = result.headers[name];
      if (value) framework.setHeader(response, name, value);
    }

    if (!result.allowed) await deny(request, response, next, result.problem);
    else if (!earlier && result.decision?.delay_ms) await shape(result);
    return proceed();
  }

  async function send(exchange: Exchange, pass: Pass): Promise<Checked> {
    const { headers } = exchange.incoming;
    const result = await client.check({
      ...pass.check,
      traceparent: activeTraceparent() ?? headers.traceparent?.toString(),
      requestId: headers["x-request-id"]?.toString(),
      [RENEWS]: true,
    });
    if (result.finish !== finish) afterResponse(exchange, (status) => void result.finish(status));
    const checked = { result, slot: result.decision?.reservation ? new Slot(exchange, result) : undefined };
    recordPass(exchange.incoming, pass, checked);
    return checked;
  }

  function badRequest(response: Res, detail: string): false {
    framework.send(response, 400, problemOf(400, detail), PROBLEM_TYPE);
    return false;
  }

  async function deny(request: Req, response: Res, next: Next, problem: Problem): Promise<void> {
    const isDenial = problem.status === 429;
    const status = isDenial ? statusCode : problem.status;
    const custom = isDenial ? message : status === 503 ? unavailableMessage : undefined;
    const body = typeof custom === "function" ? await custom(request, response) : (custom ?? { ...problem, status });
    if (isDenial && handler) await handler(request, response, next, { statusCode, message: body });
    else framework.send(response, status, body, custom === undefined ? PROBLEM_TYPE : undefined);
  }

  function middleware(request: Req, response: Res, next: Next): void {
    admit(request, response, next).then(
      (allowed) => allowed && (slots.has(request) ? slots.get(request)!.run(next) : next()),
      // `next` would pass the request on for a falsy value, and in Express also for "route" and "router".
      (cause) => next(cause && typeof cause === "object" ? cause : new Error("tidegate: a callback failed", { cause })),
    );
  }
  return { client, middleware, slots };
}

/** Reports the response's status once, when it has been sent or its connection has closed. */
function afterResponse({ incoming: { socket }, outgoing }: Exchange, report: (status: number) => void): void {
  if (outgoing.writableEnded || outgoing.destroyed || socket.destroyed) return report(outgoing.statusCode);
  const onEnd = () => {
    outgoing.off("finish", onEnd).off("close", onEnd);
    socket.off("close", onEnd);
    report(outgoing.statusCode);
  };
  outgoing.on("finish", onEnd).on("close", onEnd);
  // A pipelined or upgraded response emits nothing when its socket closes.
  socket.on("close", onEnd);
}

function infoOf(result: CheckResult): RateLimitInfo {
  const { decision } = result;
  const state = decision?.limits.find(({ policy, name }) => policy === decision.policy && name === decision.limit);
  if (!state) return result;
  const { quota: limit, used, remaining, reset_after_ms } = state;
  return Object.assign(result, { limit, used, remaining, resetTime: new Date(Date.now() + reset_after_ms) });
}
