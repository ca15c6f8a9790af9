// Measures middleware latency and response status while a real node fails.
// Run `npm run build` first, and set TIDEGATE to the tidegate binary.

import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { rateLimit } from "tidegate";
import { get, listen, proxy } from "../test/support/http.mjs";
import { policy, startNode } from "../test/support/node.mjs";

const REQUESTS = 500;
const cleanups = [];
const scope = { after: (cleanup) => cleanups.push(cleanup) };

/** Each function puts a node into a state, and may return a URL to use instead of the node's. */
const states = {
  healthy: () => {},
  dead: (node) => node.kill(),
  "hangs (SIGSTOP)": (node) => node.child.kill("SIGSTOP") && sleep(100),
  "slow (50 ms)": (node) => proxy(scope, node.url, { responseMs: 50 }),
};

async function measure(url, onFailure, requests) {
  const limit = rateLimit({ url, onFailure, onError() {} });
  const samples = [];
  const server = createServer((request, response) => {
    const start = performance.now();
    limit(request, response, () => {
      samples.push({ ms: performance.now() - start, code: request.rateLimit.error?.code });
      response.end();
    });
  });
  const service = await listen(scope, server);
  const statuses = new Set();
  for (let sent = 0; sent < requests; sent++) {
    const { status, headers } = await get(service);
    statuses.add(headers.ratelimit ? `${status} with limits` : status);
  }
  return { samples, statuses: [...statuses].join(" or ") };
}

function median(samples) {
  const sorted = samples.map(({ ms }) => ms).sort((a, b) => a - b);
  return sorted.length ? `${sorted[sorted.length >> 1].toFixed(2)} ms` : "-";
}

const row = (...cells) => console.log(`| ${cells.join(" | ")} |`);
const start = () => startNode(scope, policy("api", 'route = "/**"', ["ip"], 1e9));
try {
  // This run warms up the JIT compiler.
  await measure((await start()).url, "open", REQUESTS);
  row("node", "first request", "median of all", "marked down", "fail open", "fail closed");
  row("---", "--:", "--:", "--:", "---", "---");
  for (const [name, prepare] of Object.entries(states)) {
    const node = await start();
    const url = (await prepare(node)) ?? node.url;
    const { samples, statuses } = await measure(url, "open", REQUESTS);
    const skipped = samples.filter(({ code }) => code === "nodes_down");
    row(
      name,
      median(samples.slice(0, 1)),
      median(samples),
      median(skipped),
      statuses,
      (await measure(url, "closed", 10)).statuses,
    );
  }
} finally {
  for (const cleanup of cleanups.reverse()) await cleanup();
}
