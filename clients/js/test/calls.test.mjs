import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { Client } from "tidegate";
import { play } from "./support/calls.mjs";
import { connect, DEAD, until } from "./support/http.mjs";
import { startLink } from "./support/link.mjs";
import { startNode, temporaryDirectory } from "./support/node.mjs";

const read = (name) => readFileSync(new URL(`../../${name}`, import.meta.url), "utf8");

const cases = JSON.parse(read("cases.json"));
const token = "0123456789abcdef".repeat(4);

function startCaseNode(t) {
  const token_file = `${temporaryDirectory(t)}/token`;
  writeFileSync(token_file, token, { mode: 0o600 });
  return startNode(t, read("cases.toml"), { token_file });
}

test("the calls of cases.json", { concurrency: true }, async (t) => {
  const { url } = await startCaseNode(t);

  async function run({ node, on_failure, steps }) {
    const client = connect(node === "dead" ? DEAD : url, { token, onFailure: on_failure });
    for (const step of steps) assert.deepEqual(await play(client, step), step.expect, step.call);
  }
  await Promise.all(cases.calls.map((example) => t.test(example.name, () => run(example))));
});

test("the outages of cases.json", { concurrency: true }, async (t) => {
  const { url } = await startCaseNode(t);
  const observer = connect(url, { token });

  async function run(t, { steps }) {
    const links = [await startLink(t, url), await startLink(t, url)];
    const client = new Client({ url: links.map((link) => link.url), token, onError() {} });
    for (const { links: states, times = 1, pause_ms = 0, ...step } of steps) {
      if (states) {
        await Promise.all(links.map((link, index) => link.set(states[index])));
      } else if (step.call === "billed") {
        const { used } = step.expect;
        await until(async () => {
          const found = await play(observer, { ...step, call: "usage" });
          return isDeepStrictEqual(found.used, { ...found.used, ...used });
        });
      } else {
        await sleep(pause_ms);
        for (let count = 0; count < times; count++) {
          assert.deepEqual(await play(client, step), step.expect ?? {}, JSON.stringify(step));
        }
      }
    }
  }
  await Promise.all(cases.outages.map((example) => t.test(example.name, (t) => run(t, example))));
});
