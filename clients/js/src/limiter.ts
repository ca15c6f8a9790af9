// The part of a middleware that all frameworks share.

import { STATUS_CODES } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { bareAddress } from "./address.js";
import type { Attributes } from "./api.js";
import { clientFrom, type CheckResult, type ClientSource } from "./client.js";
import { refuseOptions, requireOption } from "./options.js";

type Callback<Req, Res, T> = (request: Req, response: Res) => T | Promise<T>;
type Value = string | string[] | number | null | undefined;
type Key = Value | Record<string, Value>;
type Message = string | Record<string, unknown>;
export type Next = (error?: unknown) => void;

export type LimiterOptions<Req, Res> = ClientSource & {
  /** Identifies the caller. A string is the attribute `api_key`, and an object gives attributes. */
  key?: Callback<Req, Res, Key>;
  /** The name of `key` in express-rate-limit. Its result is always the attribute `api_key`. */
  keyGenerator?: Callback<Req, Res, Value>;
  /** The units that a request uses, from 0 to 2^53 - 1. Default: 1. */
  cost?: number | Callback<Req, Res, number>;
  /** Lets a request pass without a check. */
  skip?: Callback<Req, Res, boolean>;
  /** The status of a refusal. Default: 429. */
  statusCode?: number;
  /** The body of a refusal. An object is sent as JSON. */
  message?: Message | Callback<Req, Res, Message>;
  /** Answers a refused request. */
  handler?: (request: Req, response: Res, next: Next, options: { statusCode: number; message: Message }) => unknown;
  /** Sends `RateLimit` and `RateLimit-Policy`. Default: true. */
  standardHeaders?: boolean | "draft-8";
  /** Sends `X-RateLimit-*`. Default: true. */
  legacyHeaders?: boolean;
  /** The property of the request that receives a `RateLimitInfo`. Default: `rateLimit`. */
  requestPropertyName?: string;
  /** The name of `onFailure` in express-rate-limit: `true` is open, and `false` is closed. */
  passOnStoreError?: boolean;
};

/** The result of a request's check. It has the fields of express-rate-limit if a limit applies. */
export type RateLimitInfo = CheckResult & { limit?: number; used?: number; remaining?: number; resetTime?: Date };

/** The adapter that reads a framework's requests and writes its responses. */
export interface Framework<Req, Res> {
  describe(request: Req): Record<"route" | "method" | "ip", string | undefined>;
  hasAnswered(response: Res): boolean;
  setHeader(response: Res, name: string, value: string): void;
  send(response: Res, status: number, body?: Message): void;
}

export function createLimiter<Req extends object, Res>(
  options: LimiterOptions<Req, Res>,
  framework: Framework<Req, Res>,
) {
  const {
    key,
    keyGenerator,
    cost = 1,
    skip,
    statusCode = 429,
    message = "Too many requests, please try again later.",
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
  if (key) refuseOptions({ keyGenerator }, "`key` replaces it");
  if (source.client || source.onFailure) refuseOptions({ passOnStoreError }, "the client's `onFailure` replaces it");
  const client = clientFrom(passOnStoreError === false ? { ...source, onFailure: "closed" } : source);

  function sendsHeader(name: string): boolean {
    if (name.startsWith("x-ratelimit")) return legacyHeaders;
    return name === "retry-after" || standardHeaders !== false;
  }

  /** Resolves to `true` if the request may proceed. Otherwise it answers the request. */
  async function admit(request: Req, response: Res, next: Next): Promise<boolean> {
    if (await skip?.(request, response)) return true;
    const attributes: Attributes = {
      ...framework.describe(request),
      ...attributesOf(key ? await key(request, response) : { api_key: await keyGenerator?.(request, response) }),
    };
    attributes.ip &&= bareAddress(attributes.ip);
    if (!attributes.route) {
      framework.send(response, 400, "The path is ambiguous.");
      return false;
    }

    const result = await client.check(attributes, typeof cost === "function" ? await cost(request, response) : cost);
    Object.assign(request, { [requestPropertyName]: infoOf(result) });
    // Another middleware, such as a timeout, may have answered during the check.
    if (framework.hasAnswered(response)) return result.allowed;
    for (const [name, value] of Object.entries(result.headers)) {
      if (sendsHeader(name)) framework.setHeader(response, name, value);
    }

    if (result.allowed) {
      // A timer can fire up to 1 ms early.
      if (result.decision?.delay_ms) await sleep(result.decision.delay_ms + 1);
    } else if (result.error) {
      framework.send(response, result.error.status, STATUS_CODES[result.error.status]);
    } else {
      const body = typeof message === "function" ? await message(request, response) : message;
      if (handler) await handler(request, response, next, { statusCode, message: body });
      else framework.send(response, statusCode, body);
    }
    return result.allowed;
  }

  function middleware(request: Req, response: Res, next: Next): void {
    admit(request, response, next).then(
      (allowed) => allowed && next(),
      // `next` without an error would admit the request.
      (error) => next(error || new Error("tidegate: a callback failed")),
    );
  }
  return { client, middleware };
}

function attributesOf(key: Key): Attributes {
  const values = key && typeof key === "object" && !Array.isArray(key) ? key : { api_key: key };
  const attributes: Attributes = {};
  for (const [name, value] of Object.entries(values)) {
    // An empty value counts as absent, as an empty header does for gateways.
    const text = String(value ?? "");
    if (text) attributes[name] = text;
  }
  return attributes;
}

function infoOf(result: CheckResult): RateLimitInfo {
  const { decision } = result;
  const state = decision?.limits.find(({ policy, name }) => policy === decision.policy && name === decision.limit);
  if (!state) return result;
  const { quantity: limit, used, remaining, reset_after_ms } = state;
  return { ...result, limit, used, remaining, resetTime: new Date(Date.now() + reset_after_ms) };
}
