import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { ADMITTED, connect, fakeNode, times, until } from "./support/http.mjs";
import { run } from "./support/node.mjs";

/** Reserves at a node whose settlements return these statuses, then 200. Its tokens are "1", "2", … */
async function reserve(t, statuses, ttlMs) {
  const node = await fakeNode(t, (response) => {
    const count = node.requests.length;
    response.writeHead(statuses[count - 2] ?? 200, { "content-type": "application/problem+json" });
    response.end(JSON.stringify({ ...ADMITTED, reservation: String(count), detail: "" }));
  });
  const errors = [];
  const client = connect(node.url, { onError: ({ code }) => errors.push(code) });
  return {
    reservation: await client.reserve({ attributes: {}, costs: { tokens: 9 }, ttlMs }),
    errors,
    request: node.checks[0],
    sent: () => node.checks.slice(1),
  };
}

test("the final settlement is retried and never throws", async (t) => {
  for (const [statuses, tries, expected] of [
    [[503, 503], 3, []],
    [times(4, 503), 4, ["unsettled"]],
    [[404], 1, ["unsettled"]],
  ]) {
    const { reservation, errors, sent } = await reserve(t, statuses);
    await reservation[Symbol.asyncDispose]();
    await reservation.cancel();
    assert.deepEqual(
      [sent(), errors],
      [times(tries, { reservation: "1", costs: { tokens: 9 }, final: true }), expected],
    );
  }
});

test("the final settlement waits for a partial one and uses its token", async (t) => {
  const { reservation, sent } = await reserve(t, []);
  await sleep(1050);
  await Promise.all([reservation.use({ cost: 1 }), reservation.use({ costs: { tokens: 2 } }), reservation.settle()]);
  assert.deepEqual(sent(), [
    { reservation: "1", actual: 1, costs: {}, final: false },
    { reservation: "2", actual: 1, costs: { tokens: 2 }, final: true },
  ]);
});

test("the final settlement survives invalid amounts and failed partial settlements", async (t) => {
  const { reservation, sent } = await reserve(t, [503]);
  await sleep(1050);
  for (const tokens of [-1, 0.5, "1", undefined])
    await assert.rejects(reservation.use({ cost: 9, costs: { tokens } }), TypeError);
  await assert.rejects(reservation.use({ costs: { token: 1 } }), /`token`/);
  assert.equal(await reservation.use({ cost: 1 }), true);
  await reservation.settle();
  assert.deepEqual(sent().at(-1), { reservation: "1", actual: 1, costs: { tokens: 9 }, final: true });
});

test("an idle scope renews itself without settling its estimate, until it ends", async (t) => {
  const { reservation, request, sent } = await reserve(t, [], 30);
  assert.equal(request.on_expiry, "charge");
  await until(() => sent().length >= 2);
  assert.deepEqual(sent()[1], { reservation: "2", actual: 0, costs: {}, final: false });
  await reservation.settle();
  await sleep(50);
  assert.equal(sent().at(-1).final, true);
});

test("an expired reservation stops renewing, and allows no more work", async (t) => {
  const { reservation, errors } = await reserve(t, [404], 30);
  await until(() => errors.length > 0);
  assert.equal(await reservation.use({ cost: 1 }), false);
});

test("renewal does not keep a leaked reservation from being collected", async (t) => {
  const { url } = await fakeNode(t, (response) => response.end(JSON.stringify({ ...ADMITTED, reservation: "r" })));
  const script = `
    const client = new (require("tidegate").Client)({ url: "${url}", onFailure: "closed", timeoutMs: 30000 });
    const collector = setInterval(gc, 200);
    globalThis.registry = new FinalizationRegistry(() => clearInterval(collector));
    client.reserve({ attributes: {}, ttlMs: 90 }).then((reservation) => registry.register(reservation));`;
  await run(process.execPath, "--expose-gc", "-e", script);
});
