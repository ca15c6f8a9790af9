import { createAdaptorServer } from "@hono/node-server";
import express from "express";
import { rateLimit } from "express-rate-limit";
import { Hono } from "hono";
import { rateLimiter, RedisStore as HonoRedisStore } from "hono-rate-limiter";
import assert from "node:assert/strict";
import { createServer } from "node:http";
import { test } from "node:test";
import { RedisStore } from "rate-limit-redis";
import { TidegateStore } from "tidegate";
import { assertParity, startAdapterNode, startRedis } from "./support/adapters.mjs";
import { DEAD, fakeNode, get, listen } from "./support/http.mjs";
import { policy, WINDOW_MS } from "./support/node.mjs";

/** Each server responds to `/KEY/STATUS` with that status. */
const libraries = {
  express: {
    redisStore: (redis, prefix) => new RedisStore({ prefix, sendCommand: (...args) => redis.call(...args) }),
    server(options) {
      const limiter = rateLimit({ standardHeaders: "draft-8", keyGenerator: (req) => req.params.key, ...options });
      return createServer(express().get("/:key/:status", limiter, (req, res) => res.sendStatus(+req.params.status)));
    },
  },
  hono: {
    redisStore(redis, prefix) {
      const client = {
        scriptLoad: (script) => redis.script("LOAD", script),
        evalsha: (sha, keys, args) => redis.evalsha(sha, keys.length, ...keys, ...args),
        del: (key) => redis.del(key),
      };
      return new HonoRedisStore({ prefix, client });
    },
    server(options) {
      const limiter = rateLimiter({ keyGenerator: (c) => c.req.param("key"), ...options });
      return createAdaptorServer(new Hono().get("/:key/:status", limiter, (c) => c.text("", +c.req.param("status"))));
    },
  },
};

async function sendSequence(t, server, options, store) {
  const decrement = t.mock.method(store, "decrement");
  const url = await listen(t, server({ windowMs: WINDOW_MS, limit: 2, store, ...options }));
  const responses = [];
  for (const step of "a/200 a/500 b/200 a/200 a/500 a/200 a/200 reset a/200 b/500".split(" ")) {
    if (step === "reset") await store.resetKey("a");
    else responses.push(await get(url, `/${step}`));
    await Promise.all(decrement.mock.calls.map(({ result }) => result));
  }
  assert.ok(responses.some(({ status }) => status === 429));
  return responses;
}

test("TidegateStore responds like each library's Redis store", async (t) => {
  const node = await startAdapterNode(t);
  const redis = await startRedis(t);
  const variants = {
    plain: {},
    "limit of 0": { limit: 0, validate: false },
    "limit function": { limit: async () => 3, standardHeaders: "draft-7" },
    "limit function, skipping": { limit: () => 3, skipFailedRequests: true },
    skipFailedRequests: { skipFailedRequests: true },
    skipSuccessfulRequests: { skipSuccessfulRequests: true },
  };

  for (const [library, { server, redisStore }] of Object.entries(libraries)) {
    for (const [variant, options] of Object.entries(variants)) {
      const prefix = `${library}: ${variant}`;
      await t.test(prefix, async (t) => {
        const actual = await sendSequence(t, server, options, new TidegateStore({ ...node, prefix }));
        assertParity(actual, await sendSequence(t, server, options, redisStore(redis, prefix)));
      });
    }
  }
});

test("TidegateStore", async (t) => {
  const node = await startAdapterNode(t);

  async function start(key, options, storeOptions) {
    const store = new TidegateStore({ ...node, ...storeOptions });
    const limiter = rateLimit({ windowMs: WINDOW_MS, limit: 2, keyGenerator: () => key, store, ...options });
    const app = express()
      .set("env", "test")
      .use(limiter, (_, response) => response.end());
    const service = await listen(t, createServer(app));
    return { store, limiter, service, status: async () => (await get(service)).status };
  }

  await t.test("services share a count of any key, and read and reset it", async () => {
    for (const key of ["", "a +&b", "k".repeat(20_000), "\ud800"]) {
      const [a, b] = [await start(key), await start(key)];
      assert.deepEqual([await a.status(), await b.status(), await a.status()], [200, 200, 429]);
      assert.equal((await b.limiter.getKey(key)).totalHits, 2);
      await b.limiter.resetKey(key);
      assert.equal(await a.status(), 200);
    }
  });

  await t.test("an unusable key is neither shared nor passed", async () => {
    for (const [key, status] of [
      [undefined, 400],
      [{}, 500],
    ]) {
      assert.equal(await (await start(key)).status(), status);
      assert.equal(await (await start(key, { passOnStoreError: true })).status(), 429);
    }
  });

  await t.test("`passOnStoreError` does not override a node that fails closed", async (t) => {
    const denial = JSON.stringify({ allowed: false, limits: [], reason: "store_recovering" });
    const { url } = await fakeNode(t, (response) => response.writeHead(429).end(denial));
    assert.equal(await (await start("k", {}, { url })).status(), 503);
    assert.equal(await (await start("k", { passOnStoreError: true }, { url })).status(), 429);
  });

  await t.test("a limit function is never compared with a stale count", async (t) => {
    const stale = { allowed: true, degraded: true, reason: "store_unavailable", limits: [{ name: "p", used: 1 }] };
    const { url } = await fakeNode(t, (response) => response.end(JSON.stringify(stale)));
    assert.equal(await (await start("k", { limit: () => 2 }, { url, prefix: "p" })).status(), 503);
  });

  await t.test("a denial by a node without its store is a 429", async (t) => {
    const limits = [{ name: "p", used: 2, reset_after_ms: 1000 }];
    const denial = JSON.stringify({ allowed: false, degraded: true, reason: "store_unavailable", limits });
    const { url } = await fakeNode(t, (response) => response.writeHead(429).end(denial));
    assert.equal(await (await start("k", {}, { url, prefix: "p" })).status(), 429);
  });

  await t.test("Hono fails open unless `onFailure` is closed", async (t) => {
    t.mock.method(console, "error", () => {});
    for (const onFailure of [undefined, "closed"]) {
      const store = new TidegateStore({ ...node, url: DEAD, onFailure });
      const { status } = await get(await listen(t, libraries.hono.server({ store })), "/k/200");
      assert.equal(status, onFailure ? 500 : 200);
    }
  });

  await t.test("limiters with another rate or prefix count separately", async () => {
    for (const options of [[], [{ limit: 3 }], [{ limit: () => 2 }], [{ windowMs: 1000 }], [{}, { prefix: "b" }]]) {
      const { store } = await start("several", ...options);
      assert.equal((await store.increment("several")).totalHits, 1);
    }
  });

  await t.test("the URL and the token default to the environment, and are required", async () => {
    Object.assign(process.env, { TIDEGATE_URL: node.url, TIDEGATE_TOKEN: node.token });
    assert.equal(await (await start("env", {}, { url: undefined, token: undefined })).status(), 200);
    for (const name of ["TIDEGATE_TOKEN", "TIDEGATE_URL"]) {
      delete process.env[name];
      assert.throws(() => new TidegateStore(), new RegExp(name));
    }
  });

  await t.test("refunds that fail do not stop checks", async (t) => {
    const node = await fakeNode(t, (response) => response.writeHead(503).end("{}"));
    const { store } = await start("k", {}, { url: node.url });
    for (let refunds = 0; refunds < 6; refunds += 1) await store.decrement("k");
    await assert.rejects(store.increment("k"), { code: "bad_response" });
  });

  await t.test("a missing policy or a wrong token names the fix, and never fails open", async (t) => {
    for (const [options, message] of [
      [await startAdapterNode(t, policy("other", 'route = "/"', [], 5)), /request_limits = true/],
      [{ token: "wrong" }, /TIDEGATE_TOKEN/],
    ]) {
      await assert.rejects((await start("k", {}, options)).store.increment("k"), { code: "rejected", message });
      assert.equal(await (await start("k", { passOnStoreError: true }, options)).status(), 429);
    }
  });

  await t.test("`passOnStoreError` applies when no node responds", async (t) => {
    t.mock.method(console, "error", () => {});
    const closed = await get((await start("k", {}, { url: DEAD })).service);
    assert.deepEqual([closed.status, closed.headers["retry-after"]], [503, "1"]);
    assert.equal(await (await start("k", { passOnStoreError: true }, { url: DEAD })).status(), 200);
  });
});
