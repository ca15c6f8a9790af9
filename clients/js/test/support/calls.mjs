// Makes the calls of cases.json. It also runs in workerd, so it uses nothing from Node.js.

import { NotAllowedError, TidegateError } from "tidegate";

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const byName = (limits = [], field) => Object.fromEntries(limits.map((limit) => [limit.name, limit[field]]));
const requestOf = ({ idempotency_key, ...fields }) => ({ ...fields, idempotencyKey: idempotency_key });
const summary = ({ outcome, allowed, decision }) => ({
  outcome,
  allowed,
  remaining: byName(decision?.limits, "remaining"),
});

/** Each function makes a call and returns the values to assert on. The client rejects unknown request fields. */
const calls = {
  async check(client, { release = 0, ...request }) {
    const result = await client.check(request);
    for (let count = 0; count < release; count++) await result.release();
    return summary(result);
  },
  acquire: async (client, { timeout_ms, ...request }) =>
    summary(await client.acquire({ ...request, timeoutMs: timeout_ms })),
  close: (client) => client.close(),
  report: (client, request) => client.report(request),
  reset: (client, { attributes, limit }) => client.reset(attributes, limit).then(() => ({})),
  batch: async (client, { checks }) => ({ allowed: (await client.batch(checks)).map(({ allowed }) => allowed) }),
  async usage(client, { attributes }) {
    const limits = (await client.usage(attributes)).policies.flatMap(({ limits }) => limits);
    return { used: byName(limits, "used") };
  },
  async concurrent(client, { checks }) {
    const results = await Promise.all(checks.map((check) => client.check(requestOf(check))));
    return {
      outcomes: results.map(({ outcome }) => outcome),
      "x-ratelimit-remaining": results.map(({ headers }) => headers["x-ratelimit-remaining"] ?? null),
    };
  },
  async reserve(client, { ttl_ms, use = [], pause_ms = 0, end, ...request }) {
    let found;
    const failure = new Error("the block fails");
    const scope = client.reserve({ ...request, ttlMs: ttl_ms }, async (reservation) => {
      found = summary(reservation.result);
      for (const amounts of use) found.room = await sleep(pause_ms).then(() => reservation.use(amounts));
      if (end === "cancel") await reservation.cancel();
      if (end === "error") throw failure;
    });
    const thrown = await scope.catch((error) => error);
    if (thrown !== (end === "error" ? failure : undefined)) throw thrown ?? new Error("the block's error was lost");
    return found;
  },
};

/** Makes a step's call, and returns what it found for each key of `expect`. */
export async function play(client, { call, expect = {}, ...fields }) {
  const found = await calls[call](client, requestOf(fields)).catch((error) => {
    if (expect.outcome && error instanceof NotAllowedError) return error.result;
    if (expect.outcome && error instanceof TidegateError) return error;
    throw error;
  });
  return Object.fromEntries(Object.keys(expect).map((key) => [key, found[key]]));
}
