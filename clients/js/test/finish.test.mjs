import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { rateLimit } from "tidegate";
import { connect, fakeNode, until } from "./support/http.mjs";
import { startLink } from "./support/link.mjs";

const receipt = "5xx.429.404abc";

function respond(response) {
  const { url } = response.req;
  if (url === "/v1/refund") return response.end('{"settled":true}');
  if (url.startsWith("/v1/deliver")) return response.end('{"accepted":9}');
  response.end(JSON.stringify({ allowed: true, limits: [], receipt }));
}

/** Sends the middleware one request for each status. */
async function serveStatuses(t, client, statuses) {
  const limit = rateLimit({ client });
  const server = createServer((request, response) =>
    limit(request, response, () => response.writeHead(Number(request.url.slice(2))).end()),
  );
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  for (const status of statuses) {
    const response = await fetch(`http://127.0.0.1:${server.address().port}/?${status}`);
    assert.equal(response.status, status);
    assert.doesNotMatch(JSON.stringify([...response.headers]), /404abc/);
  }
}

test("the middleware refunds free statuses", async (t) => {
  const node = await fakeNode(t, respond);
  await serveStatuses(t, connect(node.url), [200, 404, 502, 429]);
  await until(() => node.requests.length === 4 + 2);
  const refunds = node.requests.filter(({ url }) => url === "/v1/refund").map(({ bodies }) => bodies[0]);
  assert.deepEqual(
    refunds,
    [502, 429].map((status) => ({ receipt, status })),
  );
});

test("a request that failed open is delivered with its status", async (t) => {
  const node = await fakeNode(t, respond);
  const link = await startLink(t, node.url);
  await link.set("down");
  const client = connect(link.url, { onError() {} });
  await serveStatuses(t, client, [200, 204, 502, 502, 502]);
  await link.set("up");
  await client.close();
  const deliveries = node.requests.map(({ url }) => url).filter((url) => url.startsWith("/v1/deliver"));
  assert.deepEqual(deliveries.sort(), ["/v1/deliver?count=2", "/v1/deliver?count=3&status=502"]);
});
