import { rateLimit } from "express-rate-limit";
import express from "express";
import { Hono } from "hono";
import { rateLimiter } from "hono-rate-limiter";
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { test } from "node:test";
import { TestClient, TidegateStore } from "tidegate";
import { connect, DEAD, get, listen } from "./support/http.mjs";
import { run } from "./support/node.mjs";
import { services } from "./support/services.mjs";

const withStore = {
  async "express-rate-limit"(t, { client }, limit = 5) {
    const limiter = rateLimit({ limit, passOnStoreError: true, store: new TidegateStore({ client, prefix: "p" }) });
    return listen(t, createServer(express().use(limiter, (_request, response) => response.end())));
  },
  "a limit function": (t, options) => withStore["express-rate-limit"](t, options, () => 5),
};

for (const [name, start] of Object.entries({ ...services, ...withStore })) {
  test(`${name} accepts the test double`, async (t) => {
    t.mock.method(console, "error", () => {});
    const client = new TestClient();
    const service = await start(t, { client });
    assert.equal((await get(service)).status, 200);
    client.deny({ retryAfterMs: 7000 });
    const { status, headers } = await get(service);
    assert.deepEqual([status, headers["retry-after"]], [429, "7"]);
    client.beUnavailable();
    assert.equal((await get(service)).status, 200);
    assert.equal(client.checks.length, 3);
  });
}

for (const [name, start] of Object.entries({ ...services, "express-rate-limit": withStore["express-rate-limit"] })) {
  test(`${name} calls a replaced \`check\``, async (t) => {
    const client = connect(DEAD);
    const service = await start(t, { client });
    const double = new TestClient();
    double.deny();
    client.check = (request) => double.check(request);
    assert.equal((await get(service)).status, 429);
  });
}

test("Hono accepts the test double", async () => {
  const client = new TestClient();
  const limiter = rateLimiter({ keyGenerator: () => "k", store: new TidegateStore({ client, prefix: "p" }) });
  const app = new Hono().get("/", limiter, (context) => context.text(""));
  assert.equal((await app.request("/")).status, 200);
  client.deny();
  assert.equal((await app.request("/")).status, 429);
});

test("the test double has all methods, and follows the failure modes", async () => {
  const client = new TestClient();
  const request = { attributes: { user: "a" }, costs: { tokens: 5 } };
  assert.equal(await client.reserve(request, (reservation) => reservation.use({ costs: { tokens: 1 } })), true);
  assert.equal((await client.batch([request]))[0].allowed, true);
  assert.equal((await client.report(request)).allowed, true);
  assert.deepEqual((await client.usage({})).policies, []);
  await client.reset({}, "all");
  assert.deepEqual(client.checks, [request, request, request]);
  client.deny();
  await assert.rejects(client.reserve(request), { status: 429 });
  client.beUnavailable();
  await assert.rejects(client.reserve(request), { status: 503 });
  client.admit();
  assert.equal((await client.check(request)).outcome, "admitted");
});

test("the guide's test of a 429 passes", async () => {
  const guide = readFileSync(new URL("../README.md", import.meta.url), "utf8");
  const [, code] = /## Testing your application[^]*?```js\n([^]*?)```/.exec(guide);
  const output = await run("env", "-u", "NODE_TEST_CONTEXT", process.execPath, "--input-type=module", "-e", code);
  assert.match(output, /pass 1\b/);
});
