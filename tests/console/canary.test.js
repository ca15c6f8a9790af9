// Browser test for the console's view of a canary rollout.

import assert from "node:assert/strict";
import { test } from "node:test";
import { launchBrowser } from "./browser.js";
import { startCluster } from "./cluster.js";

const policies = (quota) => `
[[policy]]
name = "api"
key = ["api_key"]
limit = [{ name = "quota", quota = ${quota}, window = "400d" }]
`;

test("the console shows old and new policies side by side, and why they were rolled back", async (t) => {
  const source = '{ source = "file:policies.toml", canary.share = "100%" }';
  const [browser, cluster] = await Promise.all([launchBrowser(), startCluster(["eu", "us"], policies(100), source)]);
  t.after(() => Promise.all([browser.close(), cluster.stop()]));
  const page = await browser.newPage();
  const errors = [];
  page.on("pageerror", (error) => errors.push(error.message));
  await page.goto(cluster.eu.admin);
  const shows = (text) => page.locator("#release").getByText(text).waitFor();
  await shows("Active: 1 policy");
  await page.getByText("Add labels to a policy").waitFor();

  cluster.write("policies.toml", policies(10));
  await shows("New policies apply to 100 % of callers");
  for (let sent = 0; sent < 20; sent++) await (await fetch(`${cluster.eu.http}/check?api_key=k`)).text();
  await page.getByRole("heading", { name: "New policies were rolled back", level: 1 }).waitFor();
  await shows("Of the same 20 requests");
  assert.match(await page.locator(".comparison").innerText(), /would have denied\s0\s%[^]*denied\s50\s%/);
  assert.deepEqual(errors, []);
});
