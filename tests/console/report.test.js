// The simulator's HTML report in a real browser.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { pathToFileURL } from "node:url";
import { launchBrowser } from "./browser.js";
import { program } from "./cluster.js";

const SCENARIO = `
name = "Two regions, and a partition"
duration = "10s"
policies = """
[[policy]]
name = "api"
key = ["user"]
limit = [{ name = "rate", quota = 40, window = "20s", algorithm = "fixed-window", scope = "global" }]
"""
topology.regions = ["eu", "us"]
load = [
  { name = "apps", caller = "user", callers = 2, multiple = 0.2 },
  { name = "scraper", attributes = { user = "<script>" }, multiple = 10.0 },
]
partition = [{ from = "us", to = "eu", both_ways = true, start = "1s", end = "8s" }]
`;

test("a report shows its verdict, charts and explanation, fits a narrow screen, and loads nothing", async (t) => {
  const folder = mkdtempSync(join(tmpdir(), "tidegate-"));
  t.after(() => rmSync(folder, { recursive: true }));
  const [scenario, report] = [join(folder, "scenario.toml"), join(folder, "out.html")];
  writeFileSync(scenario, SCENARIO);
  execFileSync(join(dirname(program), "tidegate-sim"), ["chaos", scenario, "--seed=1", "--explain=<script>", "--report", report], { stdio: "pipe" });

  const browser = await launchBrowser();
  t.after(() => browser.close());
  const page = await browser.newPage({ viewport: { width: 390, height: 800 } });
  const [errors, requests] = [[], []];
  page.on("pageerror", (error) => errors.push(error.message));
  page.on("request", (request) => requests.push(request.url()));
  const address = pathToFileURL(report).href;
  await page.goto(address, { waitUntil: "networkidle" });

  assert.deepEqual(errors, []);
  assert.deepEqual(requests, [address]);
  assert.match(await page.locator("h1").innerText(), /% over-admission, .*% wrongful denials/);
  assert.equal(await page.locator(".run canvas").count(), 6);
  assert.match(await page.locator("details[open]").innerText(), /-- ended: .*-- recovered: all regions count/s);
  assert.ok(await page.locator("table td").first().isVisible());
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390);
});
