import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { NotAllowedError, TidegateError } from "tidegate";
import { connect, DEAD } from "./support/http.mjs";
import { startNode, temporaryDirectory } from "./support/node.mjs";

const read = (name) => readFileSync(new URL(`../../${name}`, import.meta.url), "utf8");
const byName = (limits = [], field) => Object.fromEntries(limits.map((limit) => [limit.name, limit[field]]));
const requestOf = ({ idempotency_key, ...fields }) => ({ ...fields, idempotencyKey: idempotency_key });
const summary = ({ outcome, decision }) => ({ outcome, remaining: byName(decision?.limits, "remaining") });

/** Each function makes a call and returns the values to assert on. The client rejects unknown request fields. */
const calls = {
  async check(client, { release = 0, ...request }) {
    const result = await client.check(request);
    for (let count = 0; count < release; count++) await result.release();
    return summary(result);
  },
  acquire: async (client, { timeout_ms, ...request }) =>
    summary(await client.acquire({ ...request, timeoutMs: timeout_ms })),
  report: (client, request) => client.report(request),
  reset: (client, { attributes, limit }) => client.reset(attributes, limit).then(() => ({})),
  batch: async (client, { checks }) => ({ allowed: (await client.batch(checks)).map(({ allowed }) => allowed) }),
  async usage(client, { attributes }) {
    const limits = (await client.usage(attributes)).policies.flatMap(({ limits }) => limits);
    return { used: byName(limits, "used") };
  },
  async concurrent(client, { checks }) {
    const results = await Promise.all(checks.map((check) => client.check(requestOf(check))));
    return {
      outcomes: results.map(({ outcome }) => outcome),
      "x-ratelimit-remaining": results.map(({ headers }) => headers["x-ratelimit-remaining"] ?? null),
    };
  },
  async reserve(client, { ttl_ms, use = [], pause_ms = 0, end, ...request }) {
    let found;
    const failure = new Error("the block fails");
    const scope = client.reserve({ ...request, ttlMs: ttl_ms }, async (reservation) => {
      found = summary(reservation.result);
      for (const amounts of use) found.room = await sleep(pause_ms).then(() => reservation.use(amounts));
      if (end === "cancel") await reservation.cancel();
      if (end === "error") throw failure;
    });
    await (end === "error" ? assert.rejects(scope, failure) : scope);
    return found;
  },
};

test("the calls of cases.json", { concurrency: true }, async (t) => {
  const token = "0123456789abcdef".repeat(4);
  const token_file = `${temporaryDirectory(t)}/token`;
  writeFileSync(token_file, token, { mode: 0o600 });
  const { url } = await startNode(t, read("cases.toml"), { token_file });

  async function run({ node, steps }) {
    const client = connect(node === "dead" ? DEAD : url, { token });
    for (const { call, expect, ...fields } of steps) {
      const found = await calls[call](client, requestOf(fields)).catch((error) => {
        if (expect.outcome && (error instanceof NotAllowedError || error instanceof TidegateError)) return error;
        throw error;
      });
      for (const [key, value] of Object.entries(expect)) assert.deepEqual(found[key], value, `${call}: ${key}`);
    }
  }
  await Promise.all(JSON.parse(read("cases.json")).calls.map((example) => t.test(example.name, () => run(example))));
});
