import assert from "node:assert/strict";
import { test } from "node:test";
import { connect, DEAD, fakeNode, timeoutMs } from "./support/http.mjs";

const attributes = {};
const deny = (reason, retry_after_ms) => (response) =>
  response.writeHead(429).end(JSON.stringify({ allowed: false, limits: [], reason, retry_after_ms }));

test("`acquire` backs off even if the node says to retry immediately", async (t) => {
  const node = await fakeNode(t, deny("limit", 0));
  await assert.rejects(connect(node.url).acquire({ attributes, timeoutMs: 500 }), { outcome: "denied", status: 429 });
  // The waits are at least 10, 20, 40, 80 and 160 ms.
  assert.ok(node.checks.length <= 6, `${node.checks.length} checks`);
});

test("`acquire` fails closed at its deadline", async () => {
  const request = { attributes, timeoutMs: 50, onFailure: "closed" };
  await assert.rejects(connect(DEAD).acquire(request), { name: "NotAllowedError", outcome: "unavailable" });
});

test("a signal aborts `acquire`, even if the wait overflows a timer", async (t) => {
  const node = await fakeNode(t, deny("limit", 2 ** 32));
  const request = { attributes, timeoutMs: Infinity, signal: AbortSignal.timeout(200) };
  await assert.rejects(connect(node.url).acquire(request), { name: "AbortError" });
  assert.equal(node.checks.length, 1);
});

test("`acquire` and `reserve` wait for a shaper", async (t) => {
  const client = connect((await fakeNode(t, (r) => r.end('{"allowed":true,"limits":[],"delay_ms":100}'))).url);
  const began = performance.now();
  await client.acquire({ attributes, timeoutMs });
  await client.reserve({ attributes });
  assert.ok(performance.now() - began >= 200);
});

test("`reserve` makes three attempts during a quota transfer", async (t) => {
  for (const [respond, tries] of [
    [deny("quota_elsewhere", 5), 3],
    [deny("quota_elsewhere", 10_000), 1],
    [deny("limit", 5), 1],
  ]) {
    const node = await fakeNode(t, respond);
    await assert.rejects(connect(node.url).reserve({ attributes }), { outcome: "denied" });
    assert.equal(node.checks.length, tries);
  }
});

test("`acquire` gives up once a node may have billed its check", async (t) => {
  const node = await fakeNode(t, (response) => response.destroy());
  await assert.rejects(connect(node.url).acquire({ attributes, timeoutMs }), { outcome: "unavailable" });
  assert.equal(node.checks.length, 1);
});
