import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import http from "node:http";
import net from "node:net";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { compileFunction } from "node:vm";
import { rateLimit, TestClient } from "tidegate";
import { listen } from "./support/http.mjs";

const readme = readFileSync(new URL("../README.md", import.meta.url), "utf8");
const [example] = readme.match(/^server\.on\("upgrade".*?^\}\);$/ms);
const addUpgradeListener = compileFunction(example, ["server", "limit", "http"]);

const UPGRADE = "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n";

for (const [name, rest] of Object.entries({
  "no body": "\r\n",
  // For this request, Node.js passes the listener a plain `Duplex` instead of the socket.
  "an incomplete body": "content-length: 5\r\n\r\nab",
})) {
  test(`the README's WebSocket example denies and closes an upgrade with ${name}`, async (t) => {
    const client = new TestClient();
    client.deny();
    const server = http.createServer();
    addUpgradeListener(server, rateLimit({ client }), http);

    const socket = net.connect(new URL(await listen(t, server)).port, "127.0.0.1");
    socket.write(UPGRADE + rest);
    assert.match(await text(socket), /^HTTP\/1\.1 429 /);
  });
}
