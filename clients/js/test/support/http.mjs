import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "tidegate";

/** A generous timeout for tests that are not about timeouts. */
export const timeoutMs = 30_000;
/** The system never assigns port 1, so no other test can begin to listen there. */
export const DEAD = "http://127.0.0.1:1";

export const connect = (url, options) => new Client({ url, timeoutMs, onError() {}, ...options });
export const times = (count, value) => Array(count).fill(value);

export async function until(condition) {
  const deadline = performance.now() + timeoutMs;
  while (!(await condition())) {
    if (performance.now() > deadline) throw new Error(`timed out waiting for ${condition}`);
    await sleep(10);
  }
}

/** Runs a server until the test `t` ends, and returns its URL. */
export async function listen(t, server) {
  const sockets = [];
  server.on("connection", (socket) => sockets.push(socket));
  t.after(() => {
    // Clients keep probing a node that is gone, so its port must not be reassigned to another test's server.
    server.unref().removeAllListeners("connection");
    server.on("connection", (socket) => socket.destroy());
    for (const socket of sockets) socket.destroy();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${server.address().port}`;
}

/** Sends a path as it is written. `fetch` would normalize it. */
export async function get(url, path = "/", headers = {}) {
  const [response] = await once(http.get(url, { path, headers }), "response");
  return { status: response.statusCode, headers: response.headers, body: await text(response) };
}

export const ADMITTED = { allowed: true, limits: [] };

/** A `fakeNode` handler that allows every check. */
export function admit(response) {
  const { url, bodies } = response.req;
  const body = JSON.stringify(ADMITTED);
  return response.end(url === "/v1/check/lines" ? `200\t${body}\n`.repeat(bodies.length) : body);
}

/** Starts a fake node that records connections, requests and checks. */
export async function fakeNode(t, respond = admit) {
  const node = {
    checks: [],
    requests: [],
    sockets: [],
    respond,
    probes: 0,
    health: (response) => response.writeHead(404).end(),
  };
  const server = http.createServer({ keepAliveTimeout: 0 }, async (request, response) => {
    if (request.url === "/healthz") {
      node.probes += 1;
      return node.health(response);
    }
    request.bodies = (await text(request)).split("\n").map((line) => JSON.parse(line));
    node.requests.push(request);
    node.checks.push(...request.bodies);
    node.respond(response);
  });
  // Like a real node, it still responds after the client half-closes.
  server.httpAllowHalfOpen = true;
  server.on("connection", (socket) => node.sockets.push(socket));
  node.url = await listen(t, server);
  return node;
}

/** Starts a TCP proxy that delays new connections or response chunks. */
export function proxy(t, url, { connectMs = 0, responseMs = 0 }) {
  const server = net.createServer({ noDelay: true }, (near) => {
    const far = net.connect(Number(new URL(url).port), "127.0.0.1");
    setTimeout(() => near.pipe(far), connectMs);
    far.on("data", (data) => setTimeout(() => near.write(data), responseMs));
    far.on("error", () => near.destroy());
    near.on("error", () => {}).on("close", () => far.destroy());
  });
  return listen(t, server);
}
