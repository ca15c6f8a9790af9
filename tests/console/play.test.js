// The interactive simulator in a real browser.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { get } from "node:http";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { after, test } from "node:test";
import { fileURLToPath } from "node:url";
import { launchBrowser } from "./browser.js";
import { program } from "./cluster.js";

const simulator = join(dirname(program), "tidegate-sim");
const server = spawn(simulator, ["play"], { stdio: ["ignore", "pipe", "inherit"] });
after(() => server.kill());
const [address] = String(await once(server.stdout, "data")).match(/http:\S+/);

const SETUP = { policy: "", demand: 1, roams: true, failure_mode: "open", round_trip_ms: 100, nodes: 1, seed: 1, actions: [] };

const CONFIG = fileURLToPath(new URL("../../config", import.meta.url));
const PARTITION = ["us-east", "ap-south"].map((peer) => ({ kind: "partition", region: "eu-west", peer, start: 10, end: 40 }));

/** The comparison's rows, once the simulation has finished. */
async function comparison(page) {
  await page.locator("main[aria-busy=false]").waitFor();
  const rows = page.locator("#comparison tr:has([scope=row])");
  return rows.evaluateAll((rows) => rows.map((row) => [...row.cells].map((cell) => cell.firstChild.textContent)));
}

/** Opens the page, optionally with a state in its address. An exception in the page fails the test. */
async function open(t, { setup, viewport } = {}) {
  const browser = await launchBrowser();
  const errors = [];
  t.after(async () => {
    await browser.close();
    assert.deepEqual(errors, []);
  });
  const page = await browser.newPage({ viewport, reducedMotion: "reduce" });
  page.on("pageerror", (error) => errors.push(error.message));
  await page.goto(setup ? `${address}#${encodeURIComponent(JSON.stringify({ preset: null, setup }))}` : address);
  await comparison(page);
  return page;
}

test("the page opens on an ordinary day, has the README's figures, and says when it compresses a window", async (t) => {
  const page = await open(t);
  const headline = () => page.locator("[aria-busy=false] h1").innerText();

  assert.equal(await headline(), "Ordinary day, under the policy “api”");
  const ordinary = await comparison(page);
  assert.equal(ordinary.length, 5);

  await page.getByRole("button", { name: "Partition", exact: true }).click();
  const partitioned = await comparison(page);
  assert.deepEqual(partitioned.map((row) => row.slice(0, 4)), ordinary);
  const readme = readFileSync(new URL("../../README.md", import.meta.url), "utf8").replaceAll(/[*`]/g, "");
  for (const [name, over, denied, latency, overInPartition, deniedInPartition] of partitioned) {
    const row = `| ${name} | ${latency.split(" ")[0]} ms | ${over} | ${denied} | ${overInPartition} | ${deniedInPartition} |`;
    assert.ok(readme.includes(row), `the README lacks the row ${row}`);
  }

  const editor = page.locator("#policies");
  await editor.fill((await editor.inputValue()).replace('"1m"', '"month"'));
  assert.match(await headline(), /Compressed: .* 30 days is spent within 60 s.* a fault of 30 s for 15 days/);

  await editor.fill((await editor.inputValue()).replace('name = "api"', 'name = "api"\nshadow = true'));
  assert.deepEqual(new Set((await comparison(page)).map((row) => row[2])), new Set(["not enforced"]));
});

test("the page compares consistencies, injects faults, and downloads a scenario with the same numbers", async (t) => {
  const page = await open(t, { viewport: { width: 390, height: 800 } });
  const press = (name) => page.getByRole("button", { name }).press("Enter");

  await press(/^Partition$/);
  const partitioned = await comparison(page);
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390);
  assert.equal(await page.locator("#comparison th").first().innerText(), "With faults");
  const lastCell = await page.locator("#comparison tr:has([scope=row]) td:last-child").nth(4).boundingBox();
  assert.ok(lastCell.x + lastCell.width <= 390 && lastCell.y + lastCell.height <= 800, "the fault's result is in view");

  await page.locator("#time").fill("14");
  await press("Partition eu-west from us-east");
  assert.notDeepEqual(await comparison(page), partitioned);

  await press(/^ap-south/);
  const hasFaults = (response) => response.request().postData()?.includes("wipe");
  const [response] = await Promise.all([page.waitForResponse(hasFaults), press("Lose Redis")]);
  const [, strict] = (await response.json()).runs;
  assert.deepEqual((await comparison(page))[1].slice(1, 3), [strict.over_admission, strict.wrongful_denials]);
  assert.match(strict.scenario, /\[\[store_loss]]/);

  const link = page.getByText("Download scenario").last();
  const [download] = await Promise.all([page.waitForEvent("download"), link.press("Enter")]);
  const replayed = JSON.parse(execFileSync(simulator, ["run", await download.path(), "--json"]));
  assert.deepEqual(replayed, { passed: true, ...strict.report });
  const charted = [...strict.timeline.requests, ...strict.timeline.honest_requests];
  assert.equal(charted.reduce((sum, step) => sum + step.admitted, 0), replayed.admitted);

  const editor = page.locator("#policies");
  await editor.fill((await editor.inputValue()).replace('"1m"', '"soon"'));
  assert.equal(await page.locator("#gutter .bad").innerText(), "8");
  assert.match(await page.locator("#policy-error").innerText(), /^Line 8: .*window/);
});

test("every example gets the stated traffic, and `run` prints the page's numbers", async (t) => {
  const folder = mkdtempSync(join(tmpdir(), "tidegate-"));
  t.after(() => rmSync(folder, { recursive: true }));
  const texts = readdirSync(CONFIG).filter((name) => name.endsWith(".toml")).map((name) => [name, readFileSync(join(CONFIG, name), "utf8")]);
  const examples = texts.filter(([, text]) => /^\[\[policy]]/m.test(text));
  assert.ok(examples.length >= 7);

  for (const [name, policies] of examples) {
    const body = JSON.stringify({ ...SETUP, policies, demand: 2, actions: PARTITION });
    const { error, policy, scale, outcomes, runs } = await (await fetch(`${address}run`, { method: "POST", body })).json();
    assert.equal(error, undefined, name);
    assert.equal(scale.demand, 2, name);

    for (const [index, { scenario, report }] of runs.entries()) {
      const { offered } = report.groups.find(({ load }) => load === "heavy caller");
      assert.ok(Math.abs(offered - scale.heavy_requests) <= 3 * Math.sqrt(scale.heavy_requests), `${name}: ${offered} requests`);

      const file = join(folder, "scenario.toml");
      writeFileSync(file, scenario);
      const printed = execFileSync(simulator, ["run", file], { encoding: "utf8" });
      const rows = printed.split("\n").map((line) => line.split("|").map((cell) => cell.trim())).filter((row) => /^(eventual|strict|regional)$/.test(row[2]));
      const { over_admission, wrongful_denials } = outcomes[index];
      for (const [column, { limit, text }] of [[3, over_admission], [4, wrongful_denials]]) {
        assert.ok(limit.startsWith(`${policy}/`), `${name}: ${limit}`);
        assert.equal(rows.find((row) => row[1] === limit)[column], text, `${name}: ${printed}`);
        const own = rows.filter((row) => row[1].startsWith(`${policy}/`));
        assert.equal(Math.max(...own.map((row) => parseFloat(row[column]) || 0)), parseFloat(text) || 0, `${name}: ${printed}`);
      }
    }
  }
});

test("the page says which limits it has not tested, and offers strict only where it applies", async (t) => {
  const policies = (limits) => `[[policy]]\nname = "api"\nkey = ["user"]\nlimit = [${limits}]\n`;
  const bucket = '{ name = "rate", algorithm = "token-bucket", quota = 30, window = "1m", scope = "region" }';
  const month = '{ name = "month", quota = 200_000_000, window = "month" }';
  const page = await open(t, { setup: { ...SETUP, demand: 2, policies: policies(`${bucket}, ${month}`) } });
  assert.equal((await comparison(page))[0][1], "quota not reached");
  assert.match(await page.locator("#untested").innerText(), /^Not tested.*: api\/month\./);
  assert.match(await page.locator(".figures").first().innerText(), /over-admission: not measured/);

  await page.locator("#policies").fill(policies(month));
  assert.match((await comparison(page))[0][1], /^[\d.]+%$/);
  assert.match(await page.locator("#traffic").innerText(), /2× the quota of api\/month: about 400 requests/);

  await page.locator("#policies").fill(policies(bucket));
  await page.getByRole("button", { name: "Partition", exact: true }).click();
  await comparison(page);
  assert.match(await page.locator("#traffic").innerText(), /2× the burst and refills of api\/rate in each region: about 360 requests/);
  assert.doesNotMatch(await page.locator("main").innerText(), /Choose strict|With strict/);
});

test("a partition that ends before the quota runs out is not shown as harmless", async (t) => {
  const policies = readFileSync(join(CONFIG, "ai-gateway.example.toml"), "utf8");
  const page = await open(t, { setup: { ...SETUP, policies, demand: 2, actions: PARTITION } });
  assert.equal((await comparison(page))[0][4], "not measured in the partition");
  assert.match(await page.locator("#untested").innerText(), /^Not tested: the partition, because models\/tokens/);

  await page.locator("#demand").fill("6");
  const [eventual, strict] = await comparison(page);
  assert.ok(parseFloat(eventual[4]) > 0, eventual[4]);
  assert.equal(strict[4], "0%");
});

test("a broken policy in the address gets a headline, and restoring the file keeps the focus", async (t) => {
  const page = await open(t, { setup: { ...SETUP, policies: "[[policy]]\nnam = 1\n" }, viewport: { width: 1280, height: 600 } });
  assert.equal(await page.locator("h1").innerText(), "Nothing was simulated");
  await page.getByRole("button", { name: "Restore the original file" }).press("Enter");
  await comparison(page);
  assert.equal(await page.evaluate(() => document.activeElement.id), "policies");

  const isCovered = () => {
    const { x, y, width, height } = document.activeElement.getBoundingClientRect();
    return !document.activeElement.closest("#transport") && Boolean(document.elementFromPoint(x + width / 2, y + height / 2)?.closest("#transport"));
  };
  for (let step = 0; step < 16; step++) {
    await page.keyboard.press("Shift+Tab");
    assert.equal(await page.evaluate(isCovered), false, `after ${step + 1} steps`);
  }
});

test("the address holds the state", async (t) => {
  const page = await open(t);
  const state = async () => [await comparison(page), await page.locator("#demand").inputValue(), await page.locator("#policies").inputValue()];
  const initial = await state();
  await page.locator("#demand").fill("4");
  const heavier = await state();
  await page.locator("#policies").fill(`# 100% “mine”\n${initial[2].replace("100", "50")}`);
  const edited = await state();
  assert.notDeepEqual(heavier[0], initial[0]);
  assert.notDeepEqual(edited[0], heavier[0]);

  await page.reload();
  assert.deepEqual(await state(), edited);
  await page.goto("about:blank");
  for (const expected of [edited, heavier, initial]) {
    await page.goBack();
    assert.deepEqual(await state(), expected);
  }

  await page.goto(`${address}#%7B%22preset`);
  assert.deepEqual(await state(), initial);
  assert.ok(await page.getByText("This link is incomplete").isVisible());
});

test("a fault's times are checked beside it, and the page accepts the times that it chooses", async (t) => {
  const page = await open(t);
  for (const second of ["30", "20"]) {
    await page.locator("#time").fill(second);
    await page.getByRole("button", { name: /^eu-west/ }).click();
    await page.getByRole("button", { name: "Crash a node" }).click();
  }
  await comparison(page);
  assert.ok(await page.locator("#error").isHidden());
  const times = page.locator("#faults input");
  assert.deepEqual(await times.evaluateAll((inputs) => inputs.map(({ value }) => value)), ["20", "45"]);

  await times.first().fill("50");
  await times.first().blur();
  assert.equal(await page.locator("#faults li [role=alert]").innerText(), "The start must be before the end. The results are for 20 to 45 s.");
  await times.last().fill("55");
  await times.last().blur();
  assert.ok(await page.locator("#faults li [role=alert]").isHidden());
  assert.match(decodeURIComponent(page.url()), /"start":50,"end":55/);
});

test("a window may be shorter than the time that counts take to converge", async () => {
  const example = readFileSync(new URL("../../crates/sim/web/example.toml", import.meta.url), "utf8");
  const policies = example.replace('"1m"', '"500ms"');
  const setup = { ...SETUP, policies, demand: 2, round_trip_ms: 500 };
  const response = await fetch(`${address}run`, { method: "POST", body: JSON.stringify(setup) });
  assert.equal((await response.json()).error, undefined);
});

test("the server rejects other sites, local files and large runs", async () => {
  for (const headers of [{ host: "evil.test" }, { origin: "http://evil.test" }, { origin: "null" }]) {
    const [response] = await once(get(address, { headers }), "response");
    assert.equal(response.resume().statusCode, 403);
  }

  const policies = fileURLToPath(new URL("../../crates/sim/web/example.toml", import.meta.url));
  const setup = { ...SETUP, policies };
  const errorFor = async (changes) => {
    const response = await fetch(`${address}run`, { method: "POST", body: JSON.stringify({ ...setup, ...changes }) });
    return (await response.json()).error;
  };
  assert.match(await errorFor({}), /^policy:1:/);
  assert.match(await errorFor({ load: [{ trace: policies }] }), /unknown field `load`/);
  assert.match(await errorFor({ demand: 1e6 }), /^demand: .* must be from/);
});
