import express from "express";
import assert from "node:assert/strict";
import { createServer } from "node:http";
import { test } from "node:test";
import { Client, rateLimit } from "tidegate";
import { DEAD, fakeNode, get, listen, timeoutMs } from "./support/http.mjs";
import { policy, startNode } from "./support/node.mjs";
import { services } from "./support/services.mjs";

const PATH = "/api/token";
const policies = policy("token", `route = "${PATH}", method = "GET"`, ["api_key", "ip"], 1);
const realNode = async (t) => ({ url: (await startNode(t, policies)).url, timeoutMs });

async function expectStatus(service, status, paths) {
  for (const path of paths) assert.equal((await get(service, path)).status, status, path);
}

for (const [name, start] of Object.entries(services)) {
  test(name, async (t) => {
    const node = await realNode(t);

    await t.test("limits each key, and otherwise the address", async (t) => {
      const key = (request) => request.headers["x-api-key"];
      const service = await start(t, { ...node, key }, ({ rateLimit }) => `${rateLimit.used} of ${rateLimit.limit}`);
      for (const headers of [{ "x-api-key": "a" }, { "x-api-key": "b" }, {}]) {
        assert.equal((await get(service, PATH, headers)).body, "1 of 1");
        assert.equal((await get(service, PATH, headers)).status, 429);
      }
    });

    await t.test("alternative path encodings cannot bypass a policy", async (t) => {
      const service = await start(t, { ...node, key: () => "spellings" });
      await expectStatus(service, 200, [PATH, "/other", "/other?to=/../"]);
      await expectStatus(service, 429, [
        "/api/token/",
        "/API/Token",
        "/api//token",
        "/api/%74oken",
        "/api/token?a",
        "/api/token#a",
        "http://a:1/api/token",
      ]);
      await expectStatus(service, 400, ["/x/../api/token", "/api/%2e/token", "/api\\token#"]);
      assert.equal(JSON.parse((await get(service, "/./a")).body).detail, "The path is ambiguous.");
      await expectStatus(service, name === "plain" ? 400 : 200, ["//x/api/token"]);
    });

    await t.test("callbacks receive the normalized route", async (t) => {
      const { url, checks } = await fakeNode(t);
      const service = await start(t, {
        url,
        timeoutMs,
        skip: (_request, _response, route) => route !== "/report",
        key: (_request, _response, route) => route,
        cost: (_request, _response, route) => (route === "/report" ? 5 : 1),
      });
      const paths = ["/report/", "/%72eport?a", name.startsWith("express") ? "/REPORT" : "/report"];
      await expectStatus(service, 200, [...paths, "/other"]);
      await expectStatus(service, 400, ["/x/../report"]);
      assert.deepEqual(
        checks.map(({ attributes, cost }) => [attributes.api_key, cost]),
        paths.map(() => ["/report", 5]),
      );
    });

    await t.test("`onFailure` may differ by route, and replaces that of a shared client", async (t) => {
      const dead = { url: DEAD, onError() {} };
      const onFailure = async (_request, _response, route) => (route === "/login" ? "closed" : "open");
      const client = new Client({ ...dead, onFailure: "closed" });
      for (const source of [dead, { client }]) {
        const service = await start(t, { ...source, onFailure });
        await expectStatus(service, 503, ["/login", "/login/"]);
        await expectStatus(service, 200, ["/other"]);
      }
      await expectStatus(await start(t, { client }), 503, ["/"]);
      await expectStatus(await start(t, { client, onFailure: "open" }), 200, ["/"]);
      await expectStatus(await start(t, { ...node, onFailure: () => "close" }), 500, ["/"]);
    });

    await t.test("`unavailableMessage` is the body of a 503, and of no other error", async (t) => {
      const fetchWith = async (options) => get(await start(t, { onFailure: "closed", onError() {}, ...options }), PATH);
      const { status, headers, body } = await fetchWith({ url: DEAD, unavailableMessage: async () => ({ a: 1 }) });
      assert.deepEqual([status, headers["retry-after"], body], [503, "1", '{"a":1}']);
      assert.match((await fetchWith({ ...node, cost: -1, unavailableMessage: "a" })).body, /Internal Server Error/);
    });

    await t.test("`errorHandler` handles only denied reservations", async (t) => {
      const client = new Client(node);
      const attributes = { route: PATH, method: "GET", api_key: "reserves" };
      const reserve = () => client.reserve({ attributes }, () => "ok");
      const service = await start(t, { ...node, skip: () => true }, reserve);
      assert.equal((await get(service)).body, "ok");
      const { status, headers, body } = await get(service);
      assert.deepEqual([status, headers["content-type"]], [429, "application/problem+json"]);
      assert.equal(JSON.parse(body).retry_after, Number(headers["retry-after"]));
      await expectStatus(await start(t, node, () => assert.fail()), 500, ["/"]);
    });

    await t.test("follows the options of express-rate-limit", async (t) => {
      const fetchWith = async (options) => get(await start(t, { ...node, cost: async () => 2, ...options }), PATH);
      const custom = await fetchWith({ statusCode: 403, message: () => ({ a: 1 }), legacyHeaders: false });
      assert.deepEqual([custom.status, custom.body, custom.headers["x-ratelimit-limit"]], [403, '{"a":1}', undefined]);
      assert.equal((await fetchWith({ standardHeaders: false })).headers.ratelimit, undefined);
      assert.equal((await fetchWith({ skip: async () => true })).status, 200);
      assert.equal((await fetchWith({ handler: (_request, _response, next) => next() })).status, 200);
      assert.equal((await fetchWith({ keyGenerator: () => ({ route: "/other" }) })).status, 500);
      assert.equal((await fetchWith({ keyGenerator: () => Promise.reject() })).status, 500);
      assert.equal((await fetchWith({ url: DEAD, passOnStoreError: false, onError() {} })).status, 503);
    });
  });
}

test("normalization follows Fastify's router settings", async (t) => {
  const routerOptions = { caseSensitive: false, useSemicolonDelimiter: true };
  const service = await services.fastify(t, { ...(await realNode(t)), hook: "preHandler" }, undefined, {
    routerOptions,
  });
  await expectStatus(service, 200, [PATH]);
  // The lower case of the Kelvin sign is `k`.
  await expectStatus(service, 429, ["/API/token", "/api/token;a", "/api/to%E2%84%AAen"]);
});

test("below a mount point, all forms of an address and a whole /64 are one caller", async (t) => {
  const app = express().set("trust proxy", 1);
  app.use("/api", rateLimit(await realNode(t)), (_, response) => response.end());
  const service = await listen(t, createServer(app));
  const status = async (ip) => (await get(service, PATH, { "x-forwarded-for": ip })).status;
  for (const ip of ["192.0.2.1", "2001:db8::1", "2001:db8:0:1::1"]) assert.equal(await status(ip), 200, ip);
  for (const ip of ["::ffff:192.0.2.1", "192.0.2.1:5", "2001:DB8::2", "[2001:db8::3]:5", "2001:db8::4%eth0"]) {
    assert.equal(await status(ip), 429, ip);
  }
});

test("a method that another middleware has set is sent in upper case", async (t) => {
  const { url, checks } = await fakeNode(t);
  const app = express().use((request, _response, next) => {
    request.method = "post";
    next();
  });
  app.post("/", rateLimit({ url, timeoutMs }), (_, response) => response.end());
  await expectStatus(await listen(t, createServer(app)), 200, ["/"]);
  assert.equal(checks[0].attributes.method, "POST");
});

test("unsupported options are rejected by name", () => {
  const wrong = {
    limit: 5,
    windowMs: 1,
    skipFailedRequests: true,
    standardHeaders: "draft-6",
    timeout: 5,
    timeoutMs: 0,
    connectTimeoutMs: 0,
    trustedProxies: ["10.0.0.0/"],
    retryAfter: 5,
    validate: false,
    url: "localhost:8080",
    tls: {},
    key: "ip",
    onFailure: "close",
    client: new Client({ url: DEAD }),
  };
  for (const [name, value] of Object.entries(wrong)) {
    assert.throws(() => rateLimit({ url: DEAD, [name]: value }), new RegExp(`\`${name}\``));
  }
});
