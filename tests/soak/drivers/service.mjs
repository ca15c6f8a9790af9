// The Express service from docs/recipes/nginx-and-middleware.md, with default timeouts. Usage:
//
//     node service.mjs PORT ACCOUNTS_JSON URL…
//
// It also describes each check in the `Soak-Check` response header.

import { createRequire } from "node:module";

const require = createRequire(new URL("../../../clients/js/package.json", import.meta.url));
const express = require("express");
const { Client, rateLimit } = require("tidegate");

const [port, accountsJson, ...url] = process.argv.slice(2);
const accounts = new Map(Object.entries(JSON.parse(accountsJson)));
let retries = 0;
// The URL of the node that made each decision.
const nodes = new WeakMap();

function authenticate(req, res, next) {
  req.account = accounts.get(req.get("X-API-Key"));
  return req.account ? next() : res.sendStatus(401);
}

function describeCheck(req, res, next) {
  const earlierRetries = retries;
  const writeHead = res.writeHead.bind(res);
  res.writeHead = (...args) => {
    const { decision, error } = req.rateLimit ?? {};
    // For store-related denials, the client only exposes the reason as the last word of the message.
    const reason = error?.code === "store" ? error.message.split(" ").at(-1) : (decision?.reason ?? error?.code);
    const degraded = decision?.degraded ?? reason === "store_unavailable";
    const retried = retries > earlierRetries;
    res.setHeader("Soak-Check", JSON.stringify({ reason, degraded, retried, node: nodes.get(decision) }));
    return writeHead(...args);
  };
  next();
}

function onError(error) {
  if (error.message.includes("retrying on another node")) retries += 1;
  console.error(new Date().toISOString(), error.message);
}

// The client's public API does not say which node responded.
const client = new Client({ url, onError });
const decide = client.decide.bind(client);
client.decide = async (...args) => {
  const decided = await decide(...args);
  if (decided.grantor && decided.result.decision) nodes.set(decided.result.decision, decided.grantor.transport.name);
  return decided;
};

const enforcePlan = rateLimit({ client, trustedProxies: ["127.0.0.1"], key: (req) => req.account });

const app = express();
app.set("case sensitive routing", true);
app.use("/api", describeCheck, authenticate, enforcePlan);
app.get("/api/orders", (req, res) => res.json([]));
app.post("/login", (req, res) => res.sendStatus(200));
app.listen(port, "127.0.0.1");
