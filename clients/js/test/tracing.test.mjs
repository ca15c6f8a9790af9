import { context, INVALID_SPAN_CONTEXT, trace } from "@opentelemetry/api";
import { AsyncLocalStorageContextManager } from "@opentelemetry/context-async-hooks";
import assert from "node:assert/strict";
import { createServer } from "node:http";
import { test } from "node:test";
import { rateLimit } from "tidegate";
import { connect, fakeNode, get, listen, timeoutMs, times } from "./support/http.mjs";
import { services } from "./support/services.mjs";

context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable());

const SPAN = { traceId: "a".repeat(32), spanId: "c".repeat(16), traceFlags: 1 };
const ACTIVE = `00-${SPAN.traceId}-${SPAN.spanId}-01`;
const INCOMING = `00-${SPAN.traceId}-${"b".repeat(16)}-01`;
const inSpan = (span, block) => context.with(trace.setSpanContext(context.active(), span), block);

test("a check is a child of the active span, or else of the request's", async (t) => {
  const { url, requests } = await fakeNode(t);
  const limit = rateLimit({ url, timeoutMs });
  for (const span of [SPAN, INVALID_SPAN_CONTEXT]) {
    const server = createServer((req, res) => inSpan(span, () => limit(req, res, () => res.end())));
    await get(await listen(t, server), "/", { traceparent: INCOMING });
  }
  await inSpan(SPAN, () => connect(url).check({ attributes: {} }));
  assert.deepEqual(
    requests.map(({ headers }) => headers.traceparent),
    [ACTIVE, INCOMING, ACTIVE],
  );
});

for (const [name, start] of Object.entries(services)) {
  test(`${name} forwards a valid request ID, but never a visitor's check ID or retry mark`, async (t) => {
    const { url, requests } = await fakeNode(t);
    const service = await start(t, { url, timeoutMs });
    const forged = { "tidegate-check-id": "0".repeat(16), "tidegate-retry": "0" };
    for (const id of ["r-1", "ü"]) await get(service, "/", { "x-request-id": id, ...forged });
    assert.deepEqual(
      requests.map(({ headers }) => headers["x-request-id"]),
      ["r-1", undefined],
    );
    for (const { headers } of requests) {
      for (const [name, value] of Object.entries(forged)) assert.notEqual(headers[name], value);
    }
  });
}

test("a request ID does not prevent coalescing", async (t) => {
  const { url, requests } = await fakeNode(t);
  const client = connect(url);
  await Promise.all(times(3).map((_, index) => client.check({ attributes: {}, requestId: `r-${index}` })));
  assert.equal(requests.length, 1);
});
