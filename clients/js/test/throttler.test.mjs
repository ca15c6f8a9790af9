import { ThrottlerStorageRedisService } from "@nest-lab/throttler-storage-redis";
import { Controller, Get, Module } from "@nestjs/common";
import { APP_GUARD, NestFactory } from "@nestjs/core";
import { Throttle, ThrottlerGuard, ThrottlerModule } from "@nestjs/throttler";
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { TestClient, TidegateThrottlerStorage } from "tidegate";
import {
  assertParity,
  startAdapterNode,
  startBlockingNode,
  startDegradedNode,
  startRedis,
} from "./support/adapters.mjs";
import { DEAD, fakeNode, get, listen, timeoutMs, until } from "./support/http.mjs";
import { WINDOW_MS } from "./support/node.mjs";

/** The `@Throttle` argument for each route. */
const ROUTES = {
  plain: {},
  named: { other: { limit: 1 } },
  block: { default: { limit: 1, blockDuration: 500 }, other: { limit: Infinity } },
};

/** Starts a Nest app with two throttlers, and returns its URL. */
async function startApp(t, storage) {
  class Routes {
    plain() {}
    named() {}
    block() {}
  }
  for (const [name, overrides] of Object.entries(ROUTES)) {
    const method = Object.getOwnPropertyDescriptor(Routes.prototype, name);
    Reflect.decorate([Get(name), Throttle(overrides)], Routes.prototype, name, method);
  }
  Controller()(Routes);

  const throttlers = [
    { ttl: String(WINDOW_MS), limit: "2" },
    { ttl: WINDOW_MS, limit: () => 5, name: "other" },
  ];
  // This key omits the throttler's name, so the storage has to keep the two counts apart.
  const generateKey = (context) => context.switchToHttp().getRequest().url;
  class App {}
  Module({
    imports: [ThrottlerModule.forRoot({ throttlers, storage, generateKey })],
    controllers: [Routes],
    providers: [{ provide: APP_GUARD, useClass: ThrottlerGuard }],
  })(App);

  const app = await NestFactory.create(App, { logger: false, abortOnError: false });
  await app.init();
  return listen(t, app.getHttpServer());
}

test("Nest gives the same responses as with its Redis storage", async (t) => {
  async function responses(storage) {
    const url = await startApp(t, storage);
    const all = [];
    for (const path of ["/plain", "/plain", "/plain", "/plain?user=2", "/named", "/named", "/block", "/block"]) {
      const response = await get(url, path);
      // A block starts at the denial in both storages, so its length is compared exactly.
      const { "retry-after": wait, "retry-after-other": otherWait, ...headers } = response.headers;
      all.push({ ...response, headers, wait, otherWait });
    }
    return all;
  }

  const actual = await responses(new TidegateThrottlerStorage(await startAdapterNode(t)));
  assertParity(actual, await responses(new ThrottlerStorageRedisService(await startRedis(t))));
  assert.equal(actual.map(({ status }) => status).join(), "200,200,429,200,200,429,200,429");
});

test("a block outlasts the window, and ends after blockDuration", async (t) => {
  const storage = new TidegateThrottlerStorage(await startAdapterNode(t));
  const isBlocked = async (ms) => (await storage.increment(`key-${ms}`, 500, 1, ms, "any name")).isBlocked;

  await until(() => isBlocked(WINDOW_MS));
  await sleep(1000);
  assert.ok(await isBlocked(WINDOW_MS));

  for (const ms of [0, 700]) {
    await until(() => isBlocked(ms));
    await until(async () => !(await isBlocked(ms)));
  }
});

test("`Retry-After` counts down to the end of a block that began in an earlier window", async (t) => {
  const limits = [{ name: "throttler", used: 0, reset_after_ms: 19_000 }];
  const denial = JSON.stringify({ allowed: false, reason: "banned", retry_after_ms: 2000, limits });
  const { url } = await fakeNode(t, (response) => response.writeHead(429).end(denial));
  const storage = new TidegateThrottlerStorage({ url, token: "token", timeoutMs });
  assert.equal((await storage.increment("k", 20_000, 2, 20_000, "default")).timeToBlockExpire, 2);
});

test("limits hold while Redis is down", async (t) => {
  const url = await startApp(t, new TidegateThrottlerStorage(await startDegradedNode(t)));
  for (const route of Object.keys(ROUTES)) {
    assert.equal((await get(url, `/${route}`)).status, 200);
    await get(url, `/${route}`);
    assert.equal((await get(url, `/${route}`)).status, 429);
  }
});

test("a limit of 1 is a cooldown that lasts a whole period", async (t) => {
  const storage = new TidegateThrottlerStorage(await startAdapterNode(t));
  const hit = () => storage.increment("k", WINDOW_MS, "1", 0, "default");
  assert.equal((await hit()).isBlocked, false);
  const { totalHits, timeToBlockExpire } = await hit();
  assert.deepEqual([totalHits, (await hit()).totalHits], [2, 3]);
  assert.ok(timeToBlockExpire > WINDOW_MS / 1000 - 60);
});

test("a ttl of 0 or an infinite limit turns a throttler off", async (t) => {
  const storage = new TidegateThrottlerStorage({ ...(await startAdapterNode(t)), algorithm: "token-bucket" });
  assert.equal((await storage.increment("k", 0, 1, 0, "default")).isBlocked, false);
  assert.equal((await storage.increment("k", 60_000, Infinity, 0, "default")).isBlocked, false);
});

test("a request makes one call per throttler", async (t) => {
  const decision = { allowed: true, limits: [{ name: "throttler", used: 1, reset_after_ms: 1 }] };
  const node = await fakeNode(t, (response) => response.end(JSON.stringify(decision)));
  const url = await startApp(t, new TidegateThrottlerStorage({ url: node.url, token: "token", timeoutMs }));

  assert.equal((await get(url, "/plain")).status, 200);
  assert.equal(node.requests.length, 2);
});

test("an outage fails open, or is a 500 that does not reveal the node's address", async (t) => {
  const storage = (onFailure) => new TidegateThrottlerStorage({ url: DEAD, token: "token", onFailure, onError() {} });
  assert.equal((await get(await startApp(t, storage()), "/plain")).status, 200);

  const { body } = await get(await startApp(t, storage("closed")), "/plain");
  assert.deepEqual(JSON.parse(body), { statusCode: 500, message: "Internal server error" });
});

test("a block without a policy is a 429, not a failure", async (t) => {
  const url = await startApp(t, new TidegateThrottlerStorage(await startBlockingNode(t, "/plain:default")));
  assert.equal((await get(url, "/plain")).status, 429);
});

test("Nest accepts the test double, and calls a replaced `check`", async (t) => {
  const client = new TestClient();
  const check = t.mock.method(client, "check");
  const url = await startApp(t, new TidegateThrottlerStorage({ client }));
  assert.equal((await get(url, "/plain")).status, 200);
  client.deny();
  assert.equal((await get(url, "/plain")).status, 429);
  assert.equal(check.mock.callCount(), 3);
});
