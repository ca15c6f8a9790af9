import assert from "node:assert/strict";
import net from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { ADMITTED, connect, fakeNode, get, timeoutMs, until } from "./support/http.mjs";
import { services } from "./support/services.mjs";

const REQUEST = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const SLOT = { ...ADMITTED, reservation: "slot" };
const grant = (response) => response.end(JSON.stringify(SLOT));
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

  test(`${name}: a disconnect during the check releases the slot, and skips the handler`, async (t) => {
    let serverSocket;
    const node = await fakeNode(t, (response) => {
      node.answer = grant;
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
