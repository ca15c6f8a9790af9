import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextIteration } from "node:timers/promises";
import { admit, ADMITTED, connect, fakeNode, times } from "./support/http.mjs";

const line = (status) => `${status}\t${JSON.stringify(ADMITTED)}\n`;
const sizes = ({ requests }) => requests.map(({ bodies }) => bodies.length).sort((a, b) => b - a);
const together = (client, count, key = "k") =>
  Promise.all(times(count).map(async () => (await client.check({ attributes: { key } })).outcome));

test("concurrent checks share requests of at most 32 lines and 16 KiB", async (t) => {
  for (const [count, key, expected] of [
    [65, "k", [32, 32, 1]],
    [5, "ü".repeat(3000), [2, 2, 1]],
  ]) {
    const node = await fakeNode(t);
    assert.deepEqual(await together(connect(node.url), count, key), times(count, "admitted"));
    assert.deepEqual(sizes(node), expected);
    for (const { url, bodies } of node.requests) assert.equal(url, bodies.length > 1 ? "/v1/check/lines" : "/v1/check");
  }
});

test("concurrent checks wait one iteration for more, and a lone check does not", async (t) => {
  for (const [count, expected] of [
    [1, [32, 1, 1]],
    [2, [32, 3]],
  ]) {
    const node = await fakeNode(t);
    const client = connect(node.url);
    const sent = [together(client, count)];
    await nextIteration();
    sent.push(together(client, 1));
    await nextIteration();
    await Promise.all([...sent, together(client, 32, "later")]);
    assert.deepEqual(sizes(node), expected);
  }
});

test("only a check in a sampled trace is sent alone", async (t) => {
  const node = await fakeNode(t);
  const client = connect(node.url);
  const check = (flags) =>
    client.check({ attributes: {}, traceparent: `00-${"a".repeat(32)}-${"b".repeat(16)}-${flags}` });
  await Promise.all(["00", "01", "02"].map(check));
  assert.deepEqual(sizes(node), [2, 1]);
});

test("each line counts toward the in-flight limit", async (t) => {
  let [responded, most] = [0, 0];
  const node = await fakeNode(t, (response) => {
    most = Math.max(most, node.checks.length - responded);
    setTimeout(() => (responded += admit(response).req.bodies.length), 20);
  });
  assert.deepEqual(await together(connect(node.url), 200), times(200, "admitted"));
  assert.ok(most <= 64, `${most} checks were under way`);
});

test("a line with 425 is sent again alone, and one with 503 fails alone", async (t) => {
  const node = await fakeNode(t, (response) => {
    response.end(line(200) + line(425) + line(503));
    node.respond = admit;
  });
  assert.deepEqual(await together(connect(node.url), 3), ["admitted", "admitted", "unavailable"]);
  assert.deepEqual(sizes(node), [3, 1]);
});

test("a wrong number of lines fails all checks, each open or closed", async (t) => {
  const client = connect((await fakeNode(t, (response) => response.end(line(200)))).url);
  const results = await Promise.all(["open", "closed"].map((onFailure) => client.check({ attributes: {}, onFailure })));
  assert.deepEqual(
    results.map(({ allowed, error }) => `${allowed} ${error.code}`),
    ["true bad_response", "false bad_response"],
  );
});
