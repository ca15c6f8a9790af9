import type { Call } from "./api.js";
import { requireOption } from "./options.js";

export type Tokens = { token?: string; checkToken?: string };

/** The headers that authenticate every request to a node. */
export function credentialHeaders({ username, password }: URL, { token, checkToken }: Tokens): Record<string, string> {
  const headers: Record<string, string> = {};
  if (username || password) {
    requireOption(!token, "`token` and a password in `url` need the same header: remove one");
    const bytes = new TextEncoder().encode(decodeURIComponent(`${username}:${password}`));
    headers.authorization = `Basic ${btoa(String.fromCharCode(...bytes))}`;
  }
  if (token) headers.authorization = `Bearer ${token}`;
  if (checkToken) headers["tidegate-check-token"] = checkToken;
  return headers;
}

export function requestHeaders(call: Call<unknown>, credentials: Record<string, string>): Record<string, string> {
  const headers = { ...credentials };
  if (call.idempotencyKey) headers["idempotency-key"] = call.idempotencyKey;
  if (call.traceparent) headers.traceparent = call.traceparent;
  if (call.requestId) headers["x-request-id"] = call.requestId;
  if (call.checkId) headers["tidegate-check-id"] = call.checkId;
  // A retry always repeats the whole request, so its first line is line 0.
  if (call.checkId && call.isRetry) headers["tidegate-retry"] = "0";
  if (call.body) headers["content-type"] = "application/json";
  return headers;
}
