import assert from "node:assert/strict";
import { once } from "node:events";
import { copyFileSync, mkdirSync, readFileSync, symlinkSync } from "node:fs";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { connect } from "./support/http.mjs";
import { start, startRegions, temporaryDirectory } from "./support/node.mjs";

const BUDGET = 10_000;
const path = (relative) => fileURLToPath(new URL(relative, import.meta.url));
const EXAMPLE = path("../../../examples/chat");

/** Copies the example to a directory that has its packages, and returns the path of its program. */
function install(t) {
  const directory = temporaryDirectory(t);
  for (const name of ["express.mjs", "model.mjs"]) copyFileSync(`${EXAMPLE}/${name}`, `${directory}/${name}`);
  mkdirSync(`${directory}/node_modules`);
  symlinkSync(path(".."), `${directory}/node_modules/tidegate`);
  symlinkSync(path("../node_modules/express"), `${directory}/node_modules/express`);
  return `${directory}/express.mjs`;
}

test("the chat example has at most 30 lines", () => {
  assert.ok(readFileSync(`${EXAMPLE}/express.mjs`, "utf8").trimEnd().split("\n").length <= 30);
});

test("the chat example shares one budget among three regions", { timeout: 120_000 }, async (t) => {
  const program = install(t);
  const nodes = await startRegions(t, `${EXAMPLE}/policies.toml`);
  const services = await Promise.all(
    nodes.map(async (url) => {
      const [line] = await once(start(t, process.execPath, [program], { TIDEGATE_URL: url, PORT: 0 }), "line");
      return `http://127.0.0.1:${line.match(/\d+/)}/chat`;
    }),
  );
  const chat = (service, key, max_tokens, prompt = "") =>
    fetch(service, {
      method: "POST",
      headers: { "x-api-key": key, "content-type": "application/json" },
      body: JSON.stringify({ prompt, max_tokens }),
    });
  async function until(condition) {
    while (!(await condition())) await sleep(100, undefined, { signal: t.signal });
  }
  async function used(node, api_key) {
    const { policies } = await connect(node).usage({ api_key });
    return policies[0].limits.find(({ name }) => name === "tokens").used;
  }

  // Early denials are transient: other streams hold the remaining quota, or the regions have not connected yet.
  let streamed = 0;
  async function stream(service) {
    const response = await chat(service, "ada", Math.min(1000, BUDGET - streamed));
    const text = await response.text();
    assert.ok([200, 429, 503].includes(response.status), text);
    if (response.ok) streamed += text.split(" ").length - 1;
    return response.ok;
  }
  await Promise.all(services.map((service) => until(() => stream(service))));
  await Promise.all(services.map((service) => until(async () => (await stream(service), streamed >= 8000))));
  // Regions would contend for the last units for seconds, so spend them in just one.
  await until(async () => streamed >= BUDGET || (await stream(services[0]), false));
  assert.equal(streamed, BUDGET);

  for (const node of nodes) await until(async () => (await used(node, "ada")) === BUDGET);
  for (const service of services) {
    const denial = await chat(service, "ada", 1);
    assert.deepEqual([denial.status, denial.headers.get("content-type")], [429, "application/problem+json"]);
    assert.match((await denial.json()).detail, /^The limit "tokens" is used up/);
  }

  // The prompt is charged too, and customers without a key do not share a budget.
  await until(async () => (await (await chat(services[0], "grace", 2, "Tell me a story")).text()) === "Tell me ");
  await until(async () => (await used(nodes[0], "grace")) === 6);
  assert.equal((await chat(services[0], "", 1)).status, 401);

  // Disconnecting early costs less than the full 750 tokens. Retry, since a busy machine may disconnect too late.
  let customers = 0;
  await until(async () => {
    const key = `customer ${customers++}`;
    const response = await chat(services[0], key, 1000);
    await response.body.cancel();
    if (!response.ok) return false;
    let paid;
    await until(async () => (paid = await used(nodes[0], key)) < 1000);
    assert.ok(paid > 0);
    return paid < 750;
  });
});
