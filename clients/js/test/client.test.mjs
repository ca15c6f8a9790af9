import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { closeSync, openSync, readFileSync, writeFileSync } from "node:fs";
import { open } from "node:fs/promises";
import { createRequire } from "node:module";
import { createServer } from "node:net";
import dns from "node:dns";
import { once } from "node:events";
import net from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { Client } from "tidegate";
import { admit, connect, DEAD, fakeNode, listen, proxy, timeoutMs, times, until } from "./support/http.mjs";
import { policy, run, startNode, temporaryDirectory } from "./support/node.mjs";

const policies = policy("api", 'api_key = "*"', ["api_key"], 1000);
const block = (ms) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
/** Makes concurrent checks. Their idempotency keys give each a request of its own. */
const atOnce = (client, count) => Promise.all(times(count).map((_, index) => check(client, `key ${index}`)));

async function check(client, idempotencyKey) {
  const { error, outcome } = await client.check({ attributes: { api_key: "k" }, idempotencyKey });
  return error?.code ?? outcome;
}

async function inTurn(client, count) {
  const results = [];
  while (results.length < count) results.push(await check(client));
  return results;
}

test("require and import give the same class", () => {
  assert.equal(createRequire(import.meta.url)("tidegate").Client, Client);
});

function freeze(node) {
  const pending = [];
  const { respond, health } = node;
  node.respond = () => {};
  node.health = (response) => pending.push(response);
  return () => {
    Object.assign(node, { respond, health });
    pending.forEach(health);
  };
}

test("one timeout bypasses a frozen node, and moves its queue to another node", async (t) => {
  const frozen = await fakeNode(t);
  const healthy = await fakeNode(t);
  const thaw = freeze(frozen);
  const client = connect([frozen.url, healthy.url], { timeoutMs: 200, maxChecks: 1 });
  assert.deepEqual(await atOnce(client, 10), times(10, "admitted"));
  assert.deepEqual(await inTurn(client, 4), times(4, "admitted"));
  assert.equal(frozen.checks.length, 1);

  thaw();
  await until(async () => (await check(client)) && frozen.checks.length > 1);
});

test("with all nodes frozen, checks fail at once, and resume without any traffic", async (t) => {
  const node = await fakeNode(t);
  const thaw = freeze(node);
  const client = connect(node.url, { timeoutMs: 200 });
  assert.deepEqual(await inTurn(client, 3), ["timeout", "nodes_down", "nodes_down"]);
  await until(() => node.probes === 1);
  thaw();
  await sleep(900);
  assert.equal(await check(client), "admitted");
});

test("a process that was blocked while its node recovered does not fail open", async (t) => {
  const node = await fakeNode(t);
  const thaw = freeze(node);
  const client = connect(node.url, { timeoutMs: 200 });
  assert.equal(await check(client), "timeout");
  thaw();
  block(2100);
  assert.equal(await check(client), "admitted");
});

test("probes do not keep the process alive", async (t) => {
  const node = await fakeNode(t);
  freeze(node);
  const script = `new (require("tidegate").Client)({ url: "${node.url}", timeoutMs: 50 })
    .check({ attributes: {} }).then(({ error }) => console.log(error.code))`;
  assert.equal(await run(process.execPath, "-e", script), "timeout");
});

test("a 5xx or a reset takes a node out only if its probe fails too", async (t) => {
  for (const fail of [(response) => response.writeHead(502).end(), (response) => response.destroy()]) {
    const node = await fakeNode(t, fail);
    const client = connect([node.url, (await fakeNode(t)).url]);
    assert.deepEqual(await inTurn(client, 20), times(20, "admitted"));
    assert.equal(node.checks.length, 10);
    node.health = fail;
    await until(async () => {
      const checksBefore = node.checks.length;
      assert.deepEqual(await inTurn(client, 2), times(2, "admitted"));
      return node.checks.length === checksBefore;
    });
    client.close();
  }
});

test("one slow check does not take out a node that responds to others", async (t) => {
  const node = await fakeNode(t, () => (node.respond = admit));
  const client = connect(node.url, { timeoutMs: 200 });
  assert.deepEqual((await atOnce(client, 2)).sort(), ["admitted", "timeout"]);
  assert.equal(await check(client), "admitted");
});

test("a slow call that is not a check only starts a probe", async (t) => {
  const node = await fakeNode(t, () => (node.respond = admit));
  const client = connect(node.url, { timeoutMs: 1000 });
  await assert.rejects(client.report({ attributes: {} }), { code: "timeout" });
  assert.equal(await check(client, "not coalesced"), "admitted");
  await until(() => node.probes === 1);
});

test("invalid checks do not mark a node down", async (t) => {
  const client = connect((await startNode(t, policies)).url);
  for (const cost of [-2, -1, 1.5, NaN, "1", 2 ** 53])
    assert.equal((await client.check({ attributes: {}, cost })).outcome, "invalid");
  assert.equal((await client.check({ attributes: { api_key: "\ud800" } })).outcome, "invalid");
  assert.equal(await check(client), "admitted");
});

test("round robin skips a dead node without losing checks", async (t) => {
  const [a, b] = [await fakeNode(t), await fakeNode(t)];
  assert.deepEqual(await inTurn(connect([DEAD, a.url, "unix:missing.sock", b.url]), 20), times(20, "admitted"));
  assert.deepEqual([a.checks.length, b.checks.length, a.sockets.length], [10, 10, 1]);
});

test("a check that was sent is retried once on another node, and a report is not", async (t) => {
  const node = await fakeNode(t, (response) => response.destroy());
  const client = connect(times(3, node.url));
  assert.equal(await check(client), "connection");
  assert.equal(node.checks.length, 2);
  await assert.rejects(client.report({ attributes: {} }), { code: "connection" });
  assert.equal(node.checks.length, 3);
});

test("a warning about a retry does not hide one about failing open", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const node = await fakeNode(t, (response) => response.destroy());
  await check(new Client({ url: times(2, node.url), timeoutMs }));
  assert.match(warn.mock.calls.map((call) => call.arguments[0]).join(), /retrying.*failing open/);
});

test("a blocked event loop does not cause a timeout", async (t) => {
  const node = await fakeNode(t);
  const client = connect(node.url, { timeoutMs: 100 });
  const results = atOnce(client, 6);
  block(1200);
  assert.deepEqual(await results, times(6, "admitted"));
  node.respond = (response) => admit(response).on("finish", () => block(1200));
  assert.equal(await check(client), "admitted");
});

test("a burst queues for sockets while the node is responsive", async (t) => {
  const node = await fakeNode(t, (response) => setTimeout(admit, 50, response));
  assert.deepEqual(await atOnce(connect(node.url, { timeoutMs: 500, maxChecks: 2 }), 40), times(40, "admitted"));
  assert.equal(node.sockets.length, 2);
});

test("queue overflow is a 503, even when failing open and with another node dead", async (t) => {
  const client = connect([(await fakeNode(t)).url, DEAD]);
  await inTurn(client, 2);
  const results = await Promise.all(times(10_200).map(() => client.check({ attributes: {} })));
  const shed = results.filter(({ outcome }) => outcome !== "admitted");
  assert.ok(shed.length > 0 && shed.length <= 200);
  for (const { problem, headers } of shed) assert.deepEqual([problem.status, headers], [503, { "retry-after": "1" }]);
  assert.equal(await check(client), "admitted");
});

test("running out of file descriptors is a 503, and does not count against the node", async (t) => {
  const script = `
    const client = new (require("tidegate").Client)({ url: "${(await fakeNode(t)).url}", timeoutMs: ${timeoutMs}, onError() {} });
    const files = [];
    try { for (;;) files.push(fs.openSync("/dev/null")); } catch {}
    client.check({ attributes: {} }).then(async ({ problem }) => {
      files.forEach((file) => fs.closeSync(file));
      console.log(problem.status, (await client.check({ attributes: {} })).outcome);
    });`;
  assert.equal(await run("sh", "-c", 'ulimit -n 64; exec "$0" -e "$1"', process.execPath, script), "503 admitted");
});

test("a DNS lookup that queues in a busy thread pool does not time out", async (t) => {
  const { url } = await fakeNode(t);
  const fifo = `${temporaryDirectory(t)}/fifo`;
  execFileSync("mkfifo", [fifo]);
  // Opening a FIFO occupies a thread until there is a writer.
  const readers = times(4).map(() => open(fifo));
  const outcome = check(connect(url.replace("127.0.0.1", "localhost")));
  await sleep(800);
  const writer = openSync(fifo, "w");
  for (const reader of await Promise.all(readers)) await reader.close();
  closeSync(writer);
  assert.equal(await outcome, "admitted");
});

test("a frozen or dead address does not take down the others behind its name", async (t) => {
  const { port } = new URL((await fakeNode(t)).url);
  const frozen = net.createServer((socket) => socket.unref()).listen(port, "127.0.0.2");
  await once(frozen, "listening");
  const addresses = [2, 3, 1].map((last) => ({ address: `127.0.0.${last}`, family: 4 }));
  t.mock.method(dns, "lookup", (_name, _options, callback) => setImmediate(callback, null, addresses));
  const client = connect(`http://nodes.test:${port}`, { timeoutMs: 300 });
  t.after(() => {
    client.close();
    frozen.close();
  });
  for (let count = 0; count < 6; count++) assert.equal(await check(client), "admitted");
});

test("`close` lets checks in flight finish", async (t) => {
  const node = await fakeNode(t, (response) => {
    client.close();
    admit(response);
  });
  const client = connect(node.url);
  assert.equal(await check(client), "admitted");
  await until(() => node.sockets[0].destroyed);
});

test("connections that close just before their use do not mark a node down", async (t) => {
  const node = await fakeNode(t);
  const client = connect(node.url);
  await atOnce(client, 8);
  for (const socket of node.sockets) socket.destroy();
  await atOnce(client, 8);
  assert.equal(await check(client), "admitted");
});

test("reconnects to a restarted node on a Unix socket", async (t) => {
  const http = `unix:${temporaryDirectory(t)}/http.sock`;
  const client = connect(http);
  for (let run = 0; run < 2; run++) {
    const node = await startNode(t, policies, { http });
    assert.deepEqual(await atOnce(client, 8), times(8, "admitted"));
    await node.kill();
  }
});

test("TLS with client certificates", async (t) => {
  const cwd = temporaryDirectory(t);
  const issue = (name, more = "") => {
    const command = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=${name} -keyout ${name}.key -out ${name}.pem`;
    execFileSync("openssl", `${command} ${more}`.trim().split(" "), { cwd, stdio: "pipe" });
  };
  issue("ca");
  issue(
    "leaf",
    "-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1,DNS:eu",
  );
  const files = { client_ca: `${cwd}/ca.pem`, cert: `${cwd}/leaf.pem`, key: `${cwd}/leaf.key` };
  const [ca, cert, key] = Object.values(files).map((file) => readFileSync(file));
  const secure = (url) => url.replace("http:", "https:");
  const url = secure((await startNode(t, policies, files)).url);
  const tls = { ca, cert, key };

  await t.test("both sides verify", async () => {
    for (const right of [tls, { ...tls, servername: "eu" }])
      assert.equal(await check(connect(url, { tls: right })), "admitted");
    for (const wrong of [{ ca }, { cert, key }, { ...tls, servername: "us" }]) {
      assert.equal(await check(connect(url, { tls: wrong })), "connection");
    }
  });

  await t.test("a slow handshake does not count toward the response timeout", async (t) => {
    const slow = secure(await proxy(t, url, { connectMs: 1200 }));
    assert.equal(await check(connect(slow, { tls, timeoutMs: 1000, connectTimeoutMs: timeoutMs })), "admitted");
  });

  await t.test("a handshake that hangs moves on to the next node", async (t) => {
    const silent = secure(await listen(t, createServer()));
    assert.equal(await check(connect([silent, url], { tls })), "admitted");
  });
});

test("a server that does not speak HTTP is a connection failure", async (t) => {
  for (const reply of ["", "-ERR unknown command\r\n"]) {
    const server = createServer((socket) => socket.on("error", () => {}).end(reply));
    assert.equal(await check(connect(await listen(t, server))), "connection");
  }
});

test("the last value of a repeated response header applies", async (t) => {
  const node = await fakeNode(t, (response) => admit(response.setHeader("X-RateLimit-Limit", ["1", "2"])));
  const { headers } = await connect(node.url).check({ attributes: {} });
  assert.equal(headers["x-ratelimit-limit"], "2");
});

test("the token is sent but never logged, and only a node can reject it", async (t) => {
  const unauthorized = (type) => (response) => response.writeHead(401, { "content-type": type }).end('{"detail":"no"}');
  const node = await fakeNode(t, unauthorized("application/problem+json"));
  const client = connect(node.url, { token: "secret\n" });
  assert.equal(await check(client), "rejected");
  assert.equal(node.requests[0].headers.authorization, "Bearer secret");
  node.respond = unauthorized("application/json");
  assert.equal(await check(client), "bad_response");
  assert.doesNotMatch(inspect(client, { depth: 20 }), /secret/);
});

test("a wrong check token never fails open", async (t) => {
  const checkToken = "check-token-for-the-js-client-tests\n";
  const check_token_file = `${temporaryDirectory(t)}/check-token`;
  writeFileSync(check_token_file, checkToken);
  const { url } = await startNode(t, policies, { check_token_file });
  const request = { attributes: { api_key: "k" } };
  const right = connect(url, { checkToken });
  assert.equal((await right.check(request)).outcome, "admitted");
  assert.doesNotMatch(inspect(right, { depth: 20 }), /js-client-tests/);

  const wrong = connect(url, { checkToken: "wrong" });
  const coalesced = await Promise.all(times(3).map(() => wrong.check(request)));
  for (const { allowed, error } of [...coalesced, await wrong.check(request)]) {
    assert.equal(allowed, false);
    assert.match(error.message, /403.*`checkToken`/);
  }
  await assert.rejects(wrong.batch([request]), { code: "rejected" });
});

test("rejects header injection and unknown fields", async () => {
  assert.equal(await check(connect(DEAD), "k\r\nx: y"), "rejected");
  await assert.rejects(connect(DEAD).check({ api_key: "k" }), /`api_key`/);
});

test("failing open warns, but not for each check", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  await inTurn(new Client({ url: DEAD, timeoutMs }), 4);
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0].arguments[0], /failing open.*ECONNREFUSED/);
});

test("an `onError` that throws does not change the result", async (t) => {
  t.mock.method(console, "error", () => {});
  assert.equal(await check(connect(DEAD, { onError: assert.fail })), "connection");
});
