import { Redis } from "ioredis";
import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { timeoutMs } from "./http.mjs";
import { start, startNode, temporaryDirectory, WINDOW_MS } from "./node.mjs";

export const ADAPTERS_POLICY = `
[[policy]]
name = "adapters"
match = { adapter = "**" }
key = [["adapter", "key"]]
request_limits = true
`;

/** Starts a node with a service token, and returns the options of an adapter that uses it. */
export async function startAdapterNode(t, policies = ADAPTERS_POLICY, redisUrl = undefined, override = undefined) {
  const token = "the-service-token";
  const token_file = `${temporaryDirectory(t)}/token`;
  writeFileSync(token_file, token, { mode: 0o600 });
  const { url, admin } = await startNode(t, policies, { token_file }, redisUrl);
  if (override)
    assert.ok((await fetch(`${admin}/v1/overrides`, { method: "POST", body: JSON.stringify(override) })).ok);
  return { url, token, timeoutMs, onError() {} };
}

/** Like `startAdapterNode`, but the node's Redis is down. */
export const startDegradedNode = (t) => startAdapterNode(t, ADAPTERS_POLICY, "redis://127.0.0.1:1");

/** Like `startAdapterNode`, but a block without a policy denies `key`. */
export const startBlockingNode = (t, key, ttl_seconds) =>
  startAdapterNode(t, ADAPTERS_POLICY, undefined, { attribute: "key", value: key, block: true, ttl_seconds });

/** Runs Redis until the test `t` ends, and returns a client. */
export async function startRedis(t) {
  const path = `${temporaryDirectory(t)}/redis`;
  const redis = new Redis({ path, lazyConnect: true });
  t.after(() => redis.disconnect());
  for await (const line of start(t, "redis-server", ["--port", "0", "--unixsocket", path, "--save", ""])) {
    if (/ready to accept/i.test(line)) return redis;
  }
  throw new Error("Redis did not start");
}

/**
 * Asserts that two lists of responses are equal, except for when the window ends: Redis starts a window at the first
 * hit, and Tidegate aligns it to the clock, unless its limit is 1. The limiters must use `WINDOW_MS`.
 */
export function assertParity(tidegate, redis) {
  const now = Date.now();
  assert.deepEqual(
    tidegate.map((response) => maskWindowEnd(response, now - (now % WINDOW_MS) + WINDOW_MS, now + WINDOW_MS)),
    redis.map((response) => maskWindowEnd(response, now + WINDOW_MS)),
  );
}

/** Masks only the expected end, as a Unix time or in seconds from now, so that a wrong time still fails. */
function maskWindowEnd({ headers: { date, ...headers }, ...response }, endMs, cooldownEndMs = endMs) {
  const isNear = (seconds, ms) => Math.abs(seconds * 1000 - ms) < 2 * timeoutMs;
  const mask = (seconds, end) => (isNear(seconds, end) ? "END" : isNear(seconds, end - Date.now()) ? "LEFT" : seconds);
  for (const [name, value] of Object.entries(headers)) {
    const end = headers[name.replace("reset", "limit")] === "1" ? cooldownEndMs : endMs;
    headers[name] = value.replace(/reset|retry-after/.test(name) ? /\d+/ : /(?<=\b(?:t|reset)=)\d+/g, (seconds) =>
      mask(seconds, end),
    );
  }
  return { ...response, headers };
}
