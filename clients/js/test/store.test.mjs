import express from "express";
import { rateLimit } from "express-rate-limit";
import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { test } from "node:test";
import { TidegateStore } from "tidegate";
import { DEAD, fakeNode, get, listen, timeoutMs } from "./support/http.mjs";
import { policy, startNode, temporaryDirectory, WINDOW_MS } from "./support/node.mjs";

const counter = (name, quantity = 2) => policy(name, `counter = "${name}"`, ["key"], quantity);
const policies = [
  counter("login"),
  counter("huge", 1e9),
  counter("shared"),
  policy("overlap", 'counter = "shared"', [], 5),
  policy("others", 'counter = { not = "**" }', [], 5),
];

test("TidegateStore", async (t) => {
  const { url } = await startNode(t, policies.join(""));

  async function start(key, options, storeOptions) {
    const store = new TidegateStore({ url, timeoutMs, policy: "login", onError() {}, ...storeOptions });
    const limiter = rateLimit({ windowMs: WINDOW_MS, limit: 2, keyGenerator: () => key, store, ...options });
    const app = express()
      .set("env", "test")
      .use(limiter, (_, response) => response.end());
    const service = await listen(t, createServer(app));
    return { store, limiter, service, status: async () => (await get(service)).status };
  }

  await t.test("services share a count of any key, and read and reset it", async () => {
    for (const key of ["a +&b", "k".repeat(20_000), "\ud800"]) {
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
      ["", 400],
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

  await t.test("the lower of `limit` and the quota applies, with the window's Retry-After", async () => {
    for (const [limit, admitted] of [
      [1, 1],
      [5, 2],
      [() => 1, 1],
      [() => 5, 2],
    ]) {
      const { service, status } = await start(`limit ${limit}`, { limit });
      for (let hits = 0; hits < admitted; hits += 1) assert.equal(await status(), 200);
      const denial = await get(service);
      assert.equal(denial.status, 429);
      assert.ok(Number(denial.headers["retry-after"]) > 0);
    }
  });

  await t.test("the decrement of a denied request frees no unit", async (t) => {
    const { store, status } = await start("failed", { skipFailedRequests: true });
    const decrement = t.mock.method(store, "decrement");
    for (const expected of [200, 200, 429, 429]) assert.equal(await status(), expected);
    await Promise.all(decrement.mock.calls.map(({ result }) => result));
    assert.equal((await store.get("failed")).totalHits, 2);

    // An admitted request that fails later is still refunded.
    await store.decrement("failed");
    assert.equal(await status(), 200);
  });

  await t.test("refunds carry the token, and a missing token is reported", async (t) => {
    const token = "the-service-token";
    const token_file = `${temporaryDirectory(t)}/token`;
    writeFileSync(token_file, token, { mode: 0o600 });
    const { url } = await startNode(t, counter("login"), { token_file });

    const errors = [];
    const anonymous = await start("k", {}, { url, onError: (error) => errors.push(error) });
    await anonymous.store.increment("k");
    await anonymous.store.decrement("k");
    assert.match(errors[0].message, /listen\.token_file/);
    await assert.rejects(anonymous.store.resetKey("k"), { code: "rejected" });

    const { store } = await start("k", {}, { url, token });
    await store.increment("k");
    await store.decrement("k");
    assert.equal((await store.get("k")).totalHits, 1);
  });

  await t.test("refunds that fail do not stop checks", async (t) => {
    const node = await fakeNode(t, (response) => response.writeHead(503).end("{}"));
    const { store } = await start("k", {}, { url: node.url });
    store.windowId = 1;
    for (let refunds = 0; refunds < 6; refunds += 1) await store.decrement("k");
    await assert.rejects(store.increment("k"), { code: "bad_answer" });
  });

  await t.test("a wrong policy is an error that names the fix", async () => {
    for (const [policy, windowMs, message, limit = 2] of [
      ["absent", WINDOW_MS, /is missing/],
      ["login", 1000, /`windowMs` is 1000/],
      ["huge", WINDOW_MS, /set quantity = 2/],
      ["huge", WINDOW_MS, /needs a real quota/, () => 2],
      ["shared", WINDOW_MS, /match of "overlap"/],
    ]) {
      let reported;
      const { status } = await start("k", { windowMs, limit }, { policy, onError: (error) => (reported = error) });
      assert.equal(await status(), 500);
      assert.match(reported.message, message);
    }
  });

  await t.test("`passOnStoreError` decides while no node answers", async (t) => {
    t.mock.method(console, "error", () => {});
    const closed = await get((await start("k", {}, { url: DEAD })).service);
    assert.deepEqual([closed.status, closed.headers["retry-after"]], [503, "1"]);
    assert.equal(await (await start("k", { passOnStoreError: true }, { url: DEAD })).status(), 200);
  });
});
