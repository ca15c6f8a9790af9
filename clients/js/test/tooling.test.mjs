import { build } from "esbuild";
import assert from "node:assert/strict";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { fakeNode, timeoutMs } from "./support/http.mjs";
import { run, temporaryDirectory } from "./support/node.mjs";

const REQUIRE = 'const { Client } = require("tidegate");';
const EXPECTED = "admitted admitted admitted";

/** Source code that makes three checks, so that connections are reused, and runs `setup` after the first. */
const checks = (url, setup = "") => `
  const client = new Client({ url: "${url}", timeoutMs: ${timeoutMs} });
  const check = async () => (await client.check({ attributes: {} })).outcome;
  check().then(async (first) => {
    ${setup};
    console.log(first, await check(), await check());
  });`;

for (const format of ["cjs", "esm"]) {
  test(`runs from a minified esbuild bundle: ${format}`, async (t) => {
    const outfile = `${temporaryDirectory(t)}/bundle.${format === "esm" ? "mjs" : "cjs"}`;
    const contents = `import { Client } from "tidegate"; ${checks((await fakeNode(t)).url)}`;
    const stdin = { contents, resolveDir: fileURLToPath(new URL(".", import.meta.url)) };
    // esbuild needs this banner for any CommonJS dependency, including Express and Fastify.
    const js = 'import { createRequire } from "node:module"; const require = createRequire(import.meta.url);';
    await build({
      stdin,
      outfile,
      format,
      banner: format === "esm" ? { js } : {},
      bundle: true,
      minify: true,
      platform: "node",
    });
    assert.equal(await run(process.execPath, outfile), EXPECTED);
  });
}

for (const [name, setup] of Object.entries({
  "node:test's fake timers": 'require("node:test").mock.timers.enable()',
  "the fake timers of Jest and Vitest": 'require("@sinonjs/fake-timers").install({ toNotFake: ["nextTick"] })',
  "nock, if its address is allowed": `
    const nock = require("nock").default;
    nock.disableNetConnect();
    nock.enableNetConnect("127.0.0.1")`,
  "a mocked global dispatcher": `
    const { MockAgent, setGlobalDispatcher } = require("undici");
    const agent = new MockAgent();
    agent.disableNetConnect();
    setGlobalDispatcher(agent)`,
})) {
  test(`reaches the node under ${name}`, async (t) => {
    const { url } = await fakeNode(t);
    assert.equal(await run(process.execPath, "-e", REQUIRE + checks(url, setup)), EXPECTED);
    assert.equal(await run(process.execPath, "-e", `${setup}; ${REQUIRE} ${checks(url)}`), EXPECTED);
  });
}

test("nock blocks checks unless the node's address is allowed", async (t) => {
  const { url, requests } = await fakeNode(t);
  const script = `require("nock").default.disableNetConnect(); ${REQUIRE} ${checks(url)}`;
  assert.equal(await run(process.execPath, "-e", script), "unavailable unavailable unavailable");
  assert.equal(requests.length, 0);
});

test("does not load undici's main module, which Bun replaces and which takes over `fetch`", async () => {
  assert.equal(await run(process.execPath, "-p", `${REQUIRE} require.resolve("undici") in require.cache`), "false");
});
