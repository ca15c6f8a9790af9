// Retakes the console screenshots in docs/images, from three local regions with example traffic.
//
//   TIDEGATE=target/release/tidegate node tests/console/screenshots.js [DIRECTORY]
//
// Run `npm ci` in this directory first. The images show the binary's version, so retake them for each release.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { launchBrowser } from "./browser.js";

const PROGRAM = process.env.TIDEGATE ?? "tidegate";
const OUTPUT = process.argv[2] ?? fileURLToPath(new URL("../../docs/images", import.meta.url));
const PORTS = { eu: 18700, us: 18710, ap: 18720 };
const ADMIN_URL = `http://127.0.0.1:${PORTS.eu + 2}`;
const WIDTH = 1280;

const POLICIES = `
[[policy]]
name = "plan"
key = ["customer"]
labels = ["customer", "tier"]
limit = [
  { name = "burst", quota = 10, window = "10s", algorithm = "token-bucket", scope = "region" },
  { name = "monthly", quota = 10_000, window = "month" },
]
tier.free = {}
tier.pro.quota = { burst = 30, monthly = 100_000 }
tier.enterprise.quota = { burst = 1_000, monthly = "unlimited" }
`;

/** Each customer's name, tier and usage so far this month. */
const CUSTOMERS = [
  ["umbrella", "enterprise", 1_840_000],
  ["wayne", "enterprise", 312_000],
  ["globex", "pro", 97_200],
  ["stark-industries", "pro", 41_000],
  ["acme", "pro", 22_000],
  ["initech", "free", 9_250],
  ["hooli", "free", 8_500],
  ["soylent", "pro", 700],
  ["cyberdyne", "free", 200],
];

async function sendChecks(region, customer, tier, count) {
  for (let sent = 0; sent < count; sent++) {
    const response = await fetch(`http://127.0.0.1:${PORTS[region]}/check?customer=${customer}&tier=${tier}`);
    await response.arrayBuffer();
  }
}

function importUsage(directory) {
  const file = join(directory, "usage.csv");
  const rows = CUSTOMERS.map(([name, tier, used]) => [name, tier, used, used / 2, (used * 3) / 10, used / 5].join());
  writeFileSync(file, `customer,tier,used,used_eu,used_us,used_ap\n${rows.join("\n")}\n`);
  execFileSync(PROGRAM, ["import", file, "--url", ADMIN_URL, "--policy", "plan", "--limit", "monthly"]);
}

/** Sends steady traffic from all customers, while one of them exceeds its rate limit. */
async function sendTraffic(signal) {
  const regions = Object.keys(PORTS);
  for (let round = 0; !signal.aborted; round++) {
    const checks = CUSTOMERS.map(([name, tier], index) => sendChecks(regions[(round + index) % 3], name, tier, 1));
    await Promise.all([...checks, sendChecks("ap", "soylent", "pro", 4), sleep(500)]);
  }
}

async function capture(page) {
  await page.goto(ADMIN_URL);
  // The traffic chart only covers the time since the page was opened.
  await sleep(22_000);
  await page.getByRole("heading", { name: "All is well" }).waitFor();
  await page.screenshot({ path: join(OUTPUT, "console-overview.png") });

  // A full-page screenshot is at least as tall as the viewport.
  await page.setViewportSize({ width: WIDTH, height: 569 });
  await sendChecks("eu", "initech", "free", 8);
  await sendChecks("us", "initech", "free", 6);
  await page.getByRole("link", { name: "initech" }).first().click();
  await page.getByText("Quota source").first().waitFor();
  await page.mouse.move(0, 0);
  await page.screenshot({ path: join(OUTPUT, "console-caller.png"), fullPage: true });
}

const browser = await launchBrowser();
const directory = mkdtempSync(join(tmpdir(), "tidegate-screenshots-"));
const policies = join(directory, "policies.toml");
writeFileSync(policies, POLICIES);
const options = ["--policies", policies, "--base-port", String(PORTS.eu), "--wan", "typical"];
const cluster = spawn(PROGRAM, ["dev", ...options], { stdio: ["ignore", "ignore", "inherit"] });
const exited = once(cluster, "exit");

try {
  execFileSync(PROGRAM, ["ready", "--wait", "30s", "--url", ADMIN_URL]);
  const page = await browser.newPage({ viewport: { width: WIDTH, height: 1142 }, colorScheme: "light" });
  await page.goto(ADMIN_URL);
  await page.getByText("No problems on 3 nodes").waitFor();

  importUsage(directory);
  await sendChecks("eu", "initech", "free", 16);
  await sendChecks("us", "initech", "free", 20);
  await sendChecks("us", "hooli", "free", 15);
  await sendChecks("ap", "soylent", "pro", 60);

  const done = new AbortController();
  await Promise.all([sendTraffic(done.signal), capture(page).finally(() => done.abort())]);
} finally {
  cluster.kill();
  await Promise.all([exited, browser.close()]);
  rmSync(directory, { recursive: true });
}
