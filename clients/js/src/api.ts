// Request and response types for the HTTP API.

import { normalizeAttributes } from "./attributes.js";
import { TidegateError } from "./error.js";
import { rejectOptions } from "./options.js";
import type { Node } from "./region.js";
import { activeTraceparent } from "./tracing.js";

/** The attributes of a request. Policies match them, and identify the caller by them. `undefined` means absent. */
export type Attributes = Record<string, string | undefined>;

export interface Amounts {
  /** The amount for limits without a unit. */
  cost?: number;
  /** The amount for each unit, such as `{ tokens: 800 }`. */
  costs?: Record<string, number>;
}

/** A per-request limit. Requires `token` and a policy with `request_limits = true`. */
export interface RequestLimit {
  name: string;
  quota?: number;
  window?: string;
  algorithm?: string;
  burst?: number;
  /** How long a caller who exceeds the limit stays denied, such as `"15m"`. */
  ban?: string;
  /** Default for a new name: `global`. */
  scope?: "global" | "region";
  policy?: string;
}

/** A request to check, reserve or report. Its `cost` is 1 by default. */
export interface CheckRequest extends Amounts {
  attributes: Attributes;
  limits?: RequestLimit[];
  /** Retries with the same key are charged only once. */
  idempotencyKey?: string;
  /** The W3C trace context that the node's span joins. Default: the active OpenTelemetry span. */
  traceparent?: string;
  /** The `request.id` of the node's span. Like `traceparent`, it is ignored if it is malformed. */
  requestId?: string;
}

/** The state of one limit for one caller. */
export interface LimitState {
  policy: string;
  name: string;
  unit?: string;
  algorithm: string;
  quota: number;
  window_ms: number;
  /** The window id. */
  window_id: number;
  used: number;
  remaining: number;
  reset_after_ms: number;
}

/** The main fields of a check response. */
export interface Decision {
  allowed: boolean;
  /**
   * Why the request was denied, or decided without the store: `limit`, `quota_elsewhere`, `cost_exceeds_limit`,
   * `max_reserve`, `too_many_reservations`, `blocked`, `unknown_key`, `banned`, `store_unavailable`,
   * `store_recovering` or `overload`.
   */
  reason: string | null;
  policy: string | null;
  limit: string | null;
  quota: number | null;
  remaining: number | null;
  reset_after_ms: number | null;
  retry_after_ms: number | null;
  delay_ms?: number | null;
  shadow: boolean;
  degraded: boolean;
  limits: LimitState[];
  /** The token that settles a reservation, or releases a check's concurrency slots. */
  reservation?: string | null;
  /** Refunds the check if its response has a free status. Never show it to the customer. */
  receipt?: string;
}

/** `unlimited` is set if a billed limit merely counts this caller. */
type LimitUsage = Omit<LimitState, "policy"> & { unlimited?: true };

/** A caller's usage under each matching policy. */
export interface Usage {
  region: string;
  policies: { policy: string; key: Record<string, string>; limits: LimitUsage[] }[];
}

export interface NodeResponse<Body = string> {
  status: number;
  /** Header names are lowercase. */
  headers: Record<string, string>;
  body: Body;
  /** @internal The node that responded. */
  node?: Node;
}

/** A request to a node: a POST if it has a body, otherwise a GET. */
export interface Call<Body> {
  path: string;
  body?: string;
  idempotencyKey?: string;
  traceparent?: string;
  requestId?: string;
  /** Identifies a check, or the first of several lines, across its attempts. */
  checkId?: string;
  /** Whether an earlier attempt may have reached a node. */
  isRetry?: boolean;
  /** Whether nothing waits for the call, so that it must not keep the process alive. */
  isBackground?: boolean;
  /** The number of checks in it, each of which counts toward `maxChecks`. */
  checks?: number;
  /** Parses a response. Returns `undefined` for errors and for responses that did not come from a node. */
  read(response: NodeResponse): Body | undefined;
  /** Receives a response that arrives after the call has timed out. */
  onLate?(response: NodeResponse): void;
}

export const CHECK_PATH = "/v1/check";
export const LINES_PATH = "/v1/check/lines";
export const PROBLEM_TYPE = "application/problem+json";
export const MAX_BODY_BYTES = 16 * 1024;
const MAX_BATCH_BYTES = 1024 * 1024;
const TRACEPARENT = /^[\da-f]{2}-[\da-f]{32}-[\da-f]{16}-[\da-f]{2}$/;
const REQUEST_ID = /^[!-~]{1,128}$/;
const INVALID_STATUSES = [400, 401, 403, 409, 422];
/** A delivery may succeed later, once the tokens agree or a proxy has its route back. */
const TEMPORARY_STATUSES = [401, 403, 404];

/** Parses a response, or throws the corresponding error. */
export function read<Body>(call: Call<Body>, response: NodeResponse, node: string): NodeResponse<Body> {
  const { status, headers, body: text } = response;
  const body = call.read(response);
  if (body !== undefined) return { status, headers, body, node: response.node };
  const fromNode = headers["content-type"]?.startsWith(PROBLEM_TYPE) && typeof parse(text)?.detail === "string";
  // For a check, a 404 means a wrong URL. For other calls, it means an unknown limit or reservation.
  const isInvalid = fromNode && (call.checks ? INVALID_STATUSES.includes(status) : status < 500);
  const detail: string = fromNode ? parse(text).detail : text;
  let message = `${node} returned ${status}: ${detail.slice(0, 500).replace(/\s+/g, " ")}`;
  if (fromNode && status === 401) message += " (check `token`, which a storage backend also reads from TIDEGATE_TOKEN)";
  if (fromNode && detail.includes("Tidegate-Check-Token")) message += " (check `checkToken`)";
  throw new TidegateError(isInvalid ? "rejected" : "bad_response", message);
}

export function check(request: CheckRequest, slot_ttl_ms?: number): Call<Decision> {
  // V8 is slow to add fields to a copy made with `...`.
  return decisionCall(CHECK_PATH, request, json(Object.assign(fieldsOf(request), { slot_ttl_ms })));
}

/** Coalesces checks into one request. Each response line has one check's status, headers and body. */
export function lines(checks: Call<Decision>[]): Call<NodeResponse[]> {
  return {
    path: LINES_PATH,
    body: checks.map(({ body }) => body).join("\n"),
    checks: checks.length,
    read({ status, body }) {
      const lines = body.split("\n");
      if (status !== 200 || lines.pop() !== "" || lines.length !== checks.length) return undefined;
      return lines.every((line) => /^\d{3}\t/.test(line)) ? lines.map(readLine) : undefined;
    },
  };
}

/** Bills a check that failed open `count` times. `accepted` is absent if the delivery can never succeed. */
export function deliver(
  check: string,
  count: number,
  status: number,
  idempotencyKey: string,
): Call<{ accepted?: number }> {
  return {
    path: `/v1/deliver?count=${count}${status ? `&status=${status}` : ""}`,
    body: check,
    idempotencyKey,
    isBackground: true,
    read({ status, body }) {
      if (status >= 400 && status < 500) return TEMPORARY_STATUSES.includes(status) ? undefined : {};
      const accepted: unknown = parse(body)?.accepted;
      return status === 200 && typeof accepted === "number" ? { accepted } : undefined;
    },
  };
}

export function reserve(request: CheckRequest, ttl_ms: number, on_expiry: string): Call<Decision> {
  return decisionCall("/v1/reserve", request, json({ ...fieldsOf(request), ttl_ms, on_expiry }));
}

export function settle(reservation: string, { cost, costs }: Amounts, final: boolean): Call<Decision> {
  return { path: "/v1/settle", body: json({ reservation, actual: cost, costs, final }), read: okWith("limits") };
}

export function refund(what: { reservation: string } | (CheckRequest & { window_id: number })): Call<unknown> {
  return { path: "/v1/refund", body: json(what), read: okWith("settled") };
}

/** Frees the concurrency slots of a check. A 404 means that they have already expired. */
export function release(reservation: string): Call<true> {
  return { ...refund({ reservation }), read: ({ status }) => status === 200 || status === 404 || undefined };
}

/** Returns the call that refunds a check, if its receipt, such as `5xx.429.80fd`, lists the status. */
export function redeem(receipt: string, status: number): Call<unknown> | undefined {
  const isFree = receipt.split(".").some((each) => each === `${status}` || each === `${Math.floor(status / 100)}xx`);
  return isFree ? { path: "/v1/refund", body: json({ receipt, status }), read: okWith("settled") } : undefined;
}

export function report(request: CheckRequest): Call<Decision> {
  return { path: "/v1/report", body: json(fieldsOf(request)), ...headersOf(request), read: okWith("limits") };
}

export function batch(requests: CheckRequest[]): Call<{ results: Decision[] }> {
  for (const { idempotencyKey } of requests) rejectOptions({ idempotencyKey }, "send that check alone");
  const body = json({ checks: requests.map(fieldsOf) }, MAX_BATCH_BYTES);
  return { path: "/v1/check/batch", body, read: okWith("results") };
}

export function usage(attributes: Attributes): Call<Usage> {
  return { path: `/v1/usage?${new URLSearchParams(normalizeAttributes(attributes))}`, read: okWith("policies") };
}

export function reset(attributes: Attributes, limit: string | RequestLimit, policy?: string): Call<unknown> {
  const target = typeof limit === "string" ? { limit } : { limit: limit.name, limits: [limit] };
  return {
    path: "/v1/reset",
    body: json({ attributes: normalizeAttributes(attributes), ...target, policy }),
    read: okWith("limit"),
  };
}

function decisionCall(path: string, request: CheckRequest, body: string): Call<Decision> {
  const { idempotencyKey, traceparent, requestId } = headersOf(request);
  return { path, body, idempotencyKey, traceparent, requestId, checks: 1, read: readDecision };
}

function fieldsOf({
  attributes,
  cost,
  costs,
  limits,
  idempotencyKey,
  traceparent,
  requestId,
  ...others
}: CheckRequest) {
  rejectOptions(
    others,
    "a request has `attributes`, `cost`, `costs`, `limits`, `idempotencyKey`, `traceparent` and `requestId`",
  );
  return { attributes: normalizeAttributes(attributes), cost, costs, limits };
}

/** Whether the call belongs to a trace that is being recorded. */
export function isSampled({ traceparent }: Call<unknown>): boolean {
  return traceparent !== undefined && (parseInt(traceparent.slice(-2), 16) & 1) === 1;
}

function headersOf(request: CheckRequest) {
  // These come from a customer, who must not be able to make the check fail.
  const { traceparent = activeTraceparent(), requestId } = request;
  return {
    idempotencyKey: keyOf(request),
    traceparent: traceparent && TRACEPARENT.test(traceparent) ? traceparent : undefined,
    requestId: requestId && REQUEST_ID.test(requestId) ? requestId : undefined,
  };
}

function keyOf({ idempotencyKey: key }: CheckRequest): string | undefined {
  // The key may come from a customer, and a line break in it would begin another header.
  if (key === undefined || /^[ -~]{1,255}$/.test(key)) return key;
  throw new TidegateError("rejected", "`idempotencyKey` must have 1 to 255 printable ASCII characters");
}

function json(value: object, maxBytes = MAX_BODY_BYTES): string {
  const text = JSON.stringify(value);
  // A UTF-16 code unit takes at most 3 bytes, so most requests need no encoding.
  if (3 * text.length <= maxBytes || new TextEncoder().encode(text).length <= maxBytes) return text;
  throw new TidegateError("too_long", `the request is longer than ${maxBytes / 1024} KiB`);
}

function readDecision({ status, body }: NodeResponse): Decision | undefined {
  const decision = parse(body);
  const isDecision = typeof decision?.allowed === "boolean" && Array.isArray(decision.limits);
  return isDecision && status === (decision.allowed ? 200 : 429) ? decision : undefined;
}

function readLine(line: string): NodeResponse {
  const fields = line.split("\t");
  const status = Number(fields[0]);
  const headers: Record<string, string> = {};
  for (const field of fields.slice(1, -1)) {
    const colon = field.indexOf(":");
    headers[field.slice(0, colon).toLowerCase()] = field.slice(colon + 1).trim();
  }
  // A line has no content type, but it certainly comes from a node.
  if (status !== 200 && status !== 429) headers["content-type"] = PROBLEM_TYPE;
  return { status, headers, body: fields.at(-1)! };
}

/** Makes a reader that accepts a 200 whose JSON has this field. */
function okWith(field: string) {
  return ({ status, body }: NodeResponse) => {
    const value = parse(body);
    return status === 200 && value?.[field] ? value : undefined;
  };
}

function parse(text: string) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}
