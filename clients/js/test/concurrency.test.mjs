import assert from "node:assert/strict";
import net from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { ADMITTED, connect, fakeNode, get, timeoutMs, times, until } from "./support/http.mjs";
import { services } from "./support/services.mjs";

const REQUEST = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const SLOT = { ...ADMITTED, reservation: "slot" };
function grant(response) {
  const { url, bodies } = response.req;
  const body = JSON.stringify({ ...SLOT, settled: true });
  response.end(url === "/v1/check/lines" ? `200\t${body}\n`.repeat(bodies.length) : body);
}
const checkTogether = (client, count) => Promise.all(times(count).map(() => client.check({ attributes: {} })));
const releases = (node) => node.requests.filter(({ url }) => url === "/v1/refund").length;
const dial = (service) => net.connect(new URL(service).port, "127.0.0.1").resume();

for (const [name, start] of Object.entries(services)) {
  test(`${name}: the slot is released after a response or an error`, async (t) => {
    for (const handle of [() => "ok", () => assert.fail()]) {
      const node = await fakeNode(t, grant);
      await get(await start(t, { url: node.url, timeoutMs }, handle));
      await until(() => releases(node) === 1);
      assert.deepEqual(node.checks[1], { reservation: "slot" });
    }
  });

  test(`${name}: streamed and pipelined responses hold their slots until the customer disconnects`, async (t) => {
    const node = await fakeNode(t, grant);
    const responses = [];
    const key = (_request, response) => void responses.push(response.raw ?? response);
    const socket = dial(
      await start(t, { url: node.url, timeoutMs, maxChecks: 1, key }, () => {
        responses.shift().write("first chunk");
        return new Promise(() => {});
      }),
    );
    socket.write(REQUEST.repeat(2));
    await until(() => node.checks.length === 2 && responses.length === 0);
    await sleep(20);
    assert.equal(releases(node), 0);
    socket.destroy();
    await until(() => releases(node) === 2);
  });

  test(`${name}: handlers that outlive their connection keep their slots until they end or destroy`, async (t) => {
    const node = await fakeNode(t, grant);
    const responses = [];
    const handlers = [];
    const key = (_request, response) => void responses.push(response.raw ?? response);
    const handle = () => new Promise((resolve, reject) => handlers.push({ resolve, reject }));
    const socket = dial(await start(t, { url: node.url, timeoutMs, key }, handle));
    socket.write(REQUEST.repeat(3));
    await until(() => handlers.length === 3);
    socket.destroy();
    await until(() => responses[0].destroyed);
    await sleep(50);
    assert.equal(releases(node), 0);
    handlers[0].resolve("ok");
    handlers[1].reject(new Error("failed"));
    responses[2].destroy();
    await until(() => releases(node) === 3);
  });

  test(`${name}: a disconnect during the check releases the slot, and skips the handler`, async (t) => {
    let serverSocket;
    const node = await fakeNode(t, (response) => {
      node.respond = grant;
      serverSocket.on("close", () => grant(response));
      socket.destroy();
    });
    const handle = t.mock.fn();
    const key = (request) => void (serverSocket = request.socket);
    const socket = dial(await start(t, { url: node.url, timeoutMs, key }, handle));
    socket.write(REQUEST);
    await until(() => releases(node) === 1);
    assert.equal(handle.mock.callCount(), 0);
  });
}

test("aborting `acquire` during a shaper's delay releases the slot", async (t) => {
  const controller = new AbortController();
  const node = await fakeNode(t, (response) => {
    controller.abort();
    response.end(JSON.stringify({ ...SLOT, delay_ms: timeoutMs }));
  });
  await assert.rejects(connect(node.url).acquire({ attributes: {}, timeoutMs, signal: controller.signal }));
  await until(() => releases(node) === 1);
});

test("releases and settlements go to the granting node, bypassing round robin", async (t) => {
  const nodes = [await fakeNode(t, grant), await fakeNode(t, grant), await fakeNode(t, grant)];
  const client = connect(nodes.map(({ url }) => url));
  const results = [...(await checkTogether(client, 1)), ...(await checkTogether(client, 2))];
  for (const result of results.reverse()) await result.release();
  await client.reserve({ attributes: {}, ttlMs: 30 }, () => until(() => nodes[2].requests.length > 1));
  assert.deepEqual(
    nodes.map(({ requests }) => [...new Set(requests.map(({ url }) => url))]),
    [
      ["/v1/check", "/v1/refund"],
      ["/v1/check/lines", "/v1/refund"],
      ["/v1/reserve", "/v1/settle"],
    ],
  );
});

test("a reservation renews within the window of its concurrency limit", async (t) => {
  const limits = [{ algorithm: "concurrency", window_ms: 60 }];
  const node = await fakeNode(t, (response) => response.end(JSON.stringify({ ...SLOT, limits })));
  await connect(node.url).reserve({ attributes: {} }, () => until(() => node.checks[2]?.final === false));
});

test("a timeout half-closes the connection, and whatever a late response grants is released", async (t) => {
  const reserve = (onFailure) => (client) => client.reserve({ attributes: {}, onFailure }).catch(() => {});
  const cases = [
    [(client) => checkTogether(client, 1), ["/v1/refund"]],
    [(client) => checkTogether(client, 2), times(2, "/v1/refund")],
    [reserve("open"), ["/v1/refund"]],
    [reserve("closed"), ["/v1/refund"]],
  ];
  await Promise.all(
    cases.map(async ([call, expected]) => {
      const node = await fakeNode(t, (response) => abandoned().then(() => grant(response)));
      const abandoned = () => until(() => node.sockets[0].readableEnded);
      await call(connect(node.url, { timeoutMs: 50 }));
      await until(() => node.requests.length > expected.length && node.sockets[0].destroyed);
      assert.deepEqual(
        node.requests.slice(1).map(({ url }) => url),
        expected,
      );
    }),
  );
});

test("a late reservation is cancelled if its retry succeeded", async (t) => {
  const slow = await fakeNode(t, (response) => reserved.then(() => grant(response)));
  const healthy = await fakeNode(t);
  const reserved = connect([slow.url, healthy.url], { timeoutMs: 1000 }).reserve({ attributes: {} });
  const paths = () => [...slow.requests, ...healthy.requests].map(({ url }) => url).sort();
  await until(() => paths().length === 3);
  assert.deepEqual(paths(), ["/v1/refund", "/v1/reserve", "/v1/reserve"]);
});

test("a slot granted after a long stall is released", async (t) => {
  const recovered = new Promise((resolve) => setTimeout(resolve, 2500));
  const node = await fakeNode(t, (response) => recovered.then(() => grant(response)));
  await checkTogether(connect(node.url, { timeoutMs: 50 }), 1);
  await until(() => node.requests.some(({ url }) => url === "/v1/refund"));
});

test("closing the client stops waiting for late responses", async (t) => {
  const node = await fakeNode(t, (response) => response.flushHeaders());
  const client = connect(node.url, { timeoutMs: 50 });
  await checkTogether(client, 1);
  await client.close();
  await until(() => {
    // Only a write can tell a closed connection from a half-closed one.
    node.requests[0]?.socket.write("1\r\n \r\n");
    return node.sockets[0]?.destroyed;
  });
});
