import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { TidegateStore } from "tidegate";
import { admit, ADMITTED, connect, DEAD, fakeNode, times, until } from "./support/http.mjs";
import { startLink } from "./support/link.mjs";
import { run } from "./support/node.mjs";

const request = (user, fields) => ({ attributes: { user }, ...fields });
const countOf = ({ url }) => Number(url.split("count=")[1]);
const accept = (response) => response.end(JSON.stringify({ accepted: countOf(response.req) }));
const deny = (retry_after_ms, reason) => (response) =>
  response
    .writeHead(429, { ratelimit: '"all";r=0;t=60', ...(retry_after_ms && { "retry-after": retry_after_ms / 1000 }) })
    .end(JSON.stringify({ allowed: false, reason, retry_after_ms, limits: [] }));

/** Starts a fake node behind a link, and a client whose reports of unbilled checks are collected. */
async function start(t, respond, state) {
  const node = await fakeNode(t, respond);
  const link = await startLink(t, node.url);
  await link.set(state);
  const unbilled = [];
  const client = connect(link.url, { onError: ({ code, message }) => code === "unbilled" && unbilled.push(message) });
  return { node, link, client, unbilled };
}

test("a retry repeats the ID and is marked, unlike a first attempt that has passed a dead node", async (t) => {
  for (const count of [1, 3]) {
    const node = await fakeNode(t, (response) => response.destroy() && (node.respond = admit));
    const client = connect([DEAD, node.url, node.url]);
    await Promise.all(times(count).map(() => client.check(request("a"))));
    await client.check(request("a"));
    const ids = node.requests.map(({ headers }) => headers["tidegate-check-id"]);
    for (const id of ids) assert.match(id, /^[\da-f]{16}$/);
    assert.deepEqual([ids[0] === ids[1], ids[0] === ids[2]], [true, false]);
    assert.deepEqual(
      node.requests.map(({ headers }) => headers["tidegate-retry"]),
      [undefined, "0", undefined],
    );
  }
});

test("a check that was sent is doubtful, even if its retry was not", async (t) => {
  const node = await fakeNode(t, (response) => response.destroy());
  const onError = t.mock.fn();
  const client = connect([node.url, DEAD], { onError });
  await client.check(request("secret", { cost: 3, costs: { tokens: 5 } }));
  await client.close();
  assert.equal(node.requests.length, 1);
  const { message } = onError.mock.calls.at(-1).arguments[0];
  assert.match(message, /doubtful.*: 1, with {"cost":3,"costs":{"tokens":5}}$/);
  assert.doesNotMatch(message, /secret/);
});

for (const status of [401, 403, 404, 503]) {
  test(`after a ${status}, a delivery keeps its key and count, and does not block others`, async (t) => {
    const respond = (response) =>
      response.req.bodies[0].attributes.user === "a" ? response.writeHead(status).end() : accept(response);
    const { node, link, client, unbilled } = await start(t, respond, "down");
    for (const user of "aab") await client.check(request(user));
    await link.set("up");
    await until(() => node.requests.length >= 3);
    await link.set("down");
    await client.check(request("a"));
    node.respond = accept;
    await link.set("up");
    await client.close();

    const deliveries = node.requests.map((each) => [each.headers["idempotency-key"], countOf(each)]);
    assert.deepEqual([...new Map(deliveries).values()].sort(), [1, 1, 2]);
    assert.equal(new Set(deliveries.map(String)).size, 3);
    assert.deepEqual(unbilled, []);
  });
}

test("deliveries that a node rejects or cuts short are logged as sums", async (t) => {
  for (const [respond, message] of [
    [(response) => response.writeHead(400).end(), /rejected.*: 6, with {"cost":12}/],
    [(response) => response.end('{"accepted":1}'), /out of quota: 4, with {"cost":8}/],
  ]) {
    const { link, client, unbilled } = await start(t, respond, "down");
    for (const user of "aaabbb") await client.check(request(user, { cost: 2 }));
    await link.set("up");
    await client.close();
    assert.equal(unbilled.length, 1);
    assert.match(unbilled[0], message);
  }
});

test("a full memory merges equal checks and drops new ones, and four deliveries run at a time", async (t) => {
  let [running, most] = [0, 0];
  const respond = (response) => {
    most = Math.max(most, ++running);
    setImmediate(() => running-- && accept(response));
  };
  const { node, link, client, unbilled } = await start(t, respond, "down");
  const large = (index) => request(String(index).padEnd(16_000, "x"));
  for (let index = 0; index < 1100; index++) await client.check(large(index));
  await client.check(large(0));
  await link.set("up");
  const kept = Math.floor((16 << 20) / (JSON.stringify(large(0)).length + 200));
  await until(() => node.requests.length === kept);
  await client.close();
  assert.equal(node.requests.filter((each) => countOf(each) === 2).length, 1);
  assert.ok(most <= 4);
  const dropped = unbilled.map((message) => Number(/full: (\d+)/.exec(message)[1]));
  assert.equal(kept + dropped.reduce((sum, count) => sum + count), 1100);
});

test("closing gives up on a node that never responds, and logs the rest", async (t) => {
  const { link, client, unbilled } = await start(t, () => {}, "down");
  for (const user of "abcdef") await client.check(request(user));
  await client.check(request("g", { onFailure: "closed" }));
  await client.reserve(request("h", { onFailure: "open" }));
  await link.set("up");
  await client.close();
  assert.match(unbilled.join("\n"), /reservations: 1,.*\n.*doubtful.*: 4,.*\n.*closed.*: 2,/);
});

test("a process that never closes its client delivers or logs when it exits", async (t) => {
  const { link } = await start(t, accept, "down");
  const script = (then) => `
    const client = new (require("tidegate").Client)({ onError: (e) => e.code === "unbilled" && console.log(e.message) });
    client.check({ attributes: {} }).then(() => { ${then} });`;
  const env = `TIDEGATE_URL= ${DEAD}, ${link.url}`;
  assert.match(await run("env", env, process.execPath, "-e", script("")), /closed before a node was back: 1,/);

  const serve = `const server = http.createServer((req, res) => console.log(req.url) ?? res.end('{"accepted":1}'));
    server.on("connection", (socket) => socket.unref()).listen("${link.url.slice("unix:".length)}").unref();`;
  assert.match(await run("env", env, process.execPath, "-e", script(serve)), /^\/v1\/deliver\?count=1$/m);
});

test("a remembered denial counts down, and also replaces a 503", async (t) => {
  const { link, client } = await start(t, deny(60_000, "limit"), "up");
  await client.check(request("a"));
  await link.set("down");
  await sleep(1050);
  const { headers, problem } = await client.check(request("a", { onFailure: "closed" }));
  assert.ok(headers["retry-after"] < 60 && /t=[1-5]\d$/.test(headers.ratelimit), JSON.stringify(headers));
  assert.deepEqual([problem.status, problem.retry_after], [429, Number(headers["retry-after"])]);
});

test("a denial without a retry time lasts for one outage, and `unavailable` for none", async (t) => {
  const { node, link, client } = await start(t, deny(null, "blocked"), "up");
  const outcome = async (user) => (await client.check(request(user, { onFailure: "closed" }))).error?.code ?? "decided";
  await outcome("blocked");
  node.respond = deny(60_000, "overload");
  await outcome("overloaded");
  await link.set("down");
  assert.deepEqual([await outcome("blocked"), await outcome("overloaded")], ["decided", "connection"]);
  node.respond = admit;
  await link.set("up");
  await outcome("other");
  await link.set("down");
  assert.equal(await outcome("blocked"), "connection");
});

test("only the last 10,000 denials are kept", async (t) => {
  const line = `429\t${JSON.stringify({ ...ADMITTED, allowed: false, reason: "blocked" })}\n`;
  const { link, client } = await start(t, (response) => response.end(line.repeat(response.req.bodies.length)), "up");
  for (let first = 0; first < 10_020; first += 30) {
    await Promise.all(times(30).map((_, index) => client.check(request(first + index))));
  }
  await link.set("down");
  const outcome = async (user) => (await client.check(request(user, { onFailure: "closed" }))).outcome;
  assert.deepEqual([await outcome(19), await outcome(20)], ["unavailable", "denied"]);
});

test("a store's hit is delivered only if the library lets it pass", async (t) => {
  for (const passOnStoreError of [true, false]) {
    const { node, link, client } = await start(t, accept, "down");
    const store = new TidegateStore({ client, prefix: "p" });
    store.init({ windowMs: 1000, limit: 5, passOnStoreError });
    await assert.rejects(store.increment("k"));
    await link.set("up");
    await client.close();
    assert.equal(node.requests.length, Number(passOnStoreError));
  }
});
