import { build } from "esbuild";
import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { connect, DEAD, fakeNode, timeoutMs, times } from "../support/http.mjs";
import { policy, start, startNode, temporaryDirectory } from "../support/node.mjs";

const workerd = createRequire(import.meta.url)("workerd").default;
const read = (name) => readFileSync(new URL(`../../../${name}`, import.meta.url), "utf8");
const cases = JSON.parse(read("cases.json"));
const token = "0123456789abcdef".repeat(4);
const checkToken = "fedcba9876543210".repeat(4);

/** At this date, a worker has no Node.js APIs. */
const CONFIG = `using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (
  sockets = [(name = "http", address = "127.0.0.1:0", http = (), service = "main")],
  services = [
    (name = "main", worker = (modules = [(name = "w.js", esModule = embed "w.js")], compatibilityDate = "2025-05-05")),
    (name = "internet", network = (allow = ["local"])),
  ],
);`;

/** Runs support/worker.mjs until the test `t` ends. Returns a function that calls it. */
async function startWorker(t) {
  const directory = temporaryDirectory(t);
  await build({
    entryPoints: [fileURLToPath(new URL("../support/worker.mjs", import.meta.url))],
    outfile: `${directory}/w.js`,
    bundle: true,
    format: "esm",
    platform: "neutral",
    conditions: ["workerd"],
  });
  writeFileSync(`${directory}/config.capnp`, CONFIG);
  for await (const line of start(t, workerd, ["serve", `${directory}/config.capnp`, "--control-fd=1"])) {
    const url = `http://127.0.0.1:${JSON.parse(line).port}`;
    return async (options, fields) => {
      const body = JSON.stringify({ options: { timeoutMs, ...options }, ...fields });
      return (await fetch(url, { method: "POST", body, headers: { connection: "close" } })).json();
    };
  }
  throw new Error("workerd did not start");
}

test("workerd", async (t) => {
  const worker = await startWorker(t);
  const directory = temporaryDirectory(t);
  const files = { token_file: `${directory}/token`, check_token_file: `${directory}/check-token` };
  writeFileSync(files.token_file, token, { mode: 0o600 });
  writeFileSync(files.check_token_file, checkToken, { mode: 0o600 });

  await t.test("the calls of cases.json", { concurrency: true }, async (t) => {
    const { url } = await startNode(t, read("cases.toml"), files);
    async function run({ node, on_failure, steps }) {
      const options = { url: node === "dead" ? DEAD : url, token, checkToken, onFailure: on_failure };
      for (const step of steps) assert.deepEqual(await worker(options, { step }), step.expect, step.call);
    }
    await Promise.all(cases.calls.map((example) => t.test(example.name, () => run(example))));
  });

  for (const { name, node, request } of cases.middleware) {
    await t.test(`has the same result as Node.js: ${name}`, async (t) => {
      const { failure, status, headers, body } = node;
      const { url } = await fakeNode(t, (response) => {
        if (failure === "closes") response.destroy();
        if (failure === "stalls") response.writeHead(200, { "content-length": 32 }).write('{"allowed":true,');
        if (!failure) response.writeHead(status, headers).end(typeof body === "string" ? body : JSON.stringify(body));
      });
      const options = { url: failure === "dead" ? DEAD : url };
      if (["hangs", "stalls"].includes(failure)) options.timeoutMs = 100;
      const values = Object.entries(request.attributes).map(([key, value]) => [key, value.repeat(request.repeat ?? 1)]);
      const check = { attributes: Object.fromEntries(values), cost: request.cost };
      const expected = await connect(options.url, options).check(check);
      assert.deepEqual(await worker(options, { check }), JSON.parse(JSON.stringify(expected)));
    });
  }

  await t.test("concurrent requests share a client, pass a dead node and need the check token", async (t) => {
    const { url } = await startNode(t, policy("user", 'user = "**"', ["user"], 5), files);
    const check = { attributes: { user: "ann" } };
    const results = await Promise.all(times(20).map(() => worker({ url: [DEAD, url], checkToken }, { check })));
    assert.deepEqual(results.map(({ outcome }) => outcome).sort(), [...times(5, "admitted"), ...times(15, "denied")]);
    const { allowed, error } = await worker({ url }, { check });
    assert.deepEqual([allowed, error.code], [false, "rejected"]);
  });
});
