// The console with the plans recipe and a customer directory. Its verdict must be that of a check.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, before, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { launchBrowser } from "./browser.js";
import { startCluster, TOKEN } from "./cluster.js";

const POLICIES = readFileSync(new URL("../../config/saas-plans.example.toml", import.meta.url), "utf8")
  .replace(/^notify.*$/m, "")
  .replace("quota = 600", "quota = 6_000");
const CUSTOMERS = `api_key,customer,tier,billing_date,quota.monthly
key-1,acme,free,2026-03-17,
key-2,acme,free,2026-03-17,
key-3,globex,pro,2026-05-02,5000000
key-5,Société Générale,pro,2026-05-02,2000
key-6,Café Müller,free,2026-01-31,50
`;

let browser, cluster;

before(async () => {
  browser = await launchBrowser();
  cluster = await startCluster(["eu", "us", "ap"], POLICIES, undefined, CUSTOMERS);
});

after(() => Promise.all([browser?.close(), cluster?.stop()]));

async function post(url, body) {
  const headers = url.startsWith(cluster.eu.admin) ? { authorization: `Bearer ${TOKEN}` } : {};
  return (await fetch(url, { method: "POST", headers, body: JSON.stringify(body) })).json();
}

const check = (api_key, cost = 1) => post(`${cluster.eu.http}/v1/check`, { attributes: { api_key }, cost });
const admin = (path, body) => post(`${cluster.eu.admin}/v1/${path}`, body);

async function open(view, steps, options = {}) {
  const page = await browser.newPage(options);
  page.setDefaultTimeout(15_000);
  const errors = [];
  page.on("pageerror", (error) => errors.push(error.message));
  await page.route("**/v1/**", (route) => route.continue({ headers: { ...route.request().headers(), authorization: `Bearer ${TOKEN}` } }));
  try {
    await page.goto(`${cluster.eu.admin}/${view}`);
    await steps(page, (name) => page.getByRole("heading", { name }).first().waitFor());
  } finally {
    await page.close();
  }
  assert.deepEqual(errors, []);
}

/** A search with one result opens that caller. */
async function openByName(page, text) {
  while (!(await admin("callers/search", { name: text })).callers.length) await setTimeout(100);
  await page.getByLabel("Find a caller").fill(text);
  await page.keyboard.press("Enter");
}

async function lookUp(page, key) {
  await page.getByLabel("api_key", { exact: true }).fill(key);
  await page.keyboard.press("Enter");
}

test("a customer in overage is not called denied, and its days are drawn", async () => {
  assert.equal((await check("key-5", 2_400)).allowed, true);
  await open("#overview", async (page, heading) => {
    await openByName(page, "societe");
    await heading("is in overage");
    assert.notEqual(await page.evaluate(() => document.activeElement.localName), "body");
    await page.getByRole("listitem", { name: /: 2,400, with an overage of 400$/ }).waitFor();
    if (process.env.SCREENSHOT) await page.screenshot({ path: process.env.SCREENSHOT, fullPage: true });
  });
  await open("#caller", async (page, heading) => {
    await lookUp(page, "key-5");
    await heading("is in overage");
  });
});

test("the verdict follows each change before the next check, and that check agrees", async () => {
  await check("key-6", 50);
  const customer = { attribute: "customer", value: "Café Müller" };
  await open("#overview", async (page, heading) => {
    const agree = async (title, allowed) => {
      await heading(title);
      assert.equal((await check("key-6")).allowed, allowed, String(title));
    };
    const set = async (effect) => {
      const response = await admin("overrides", { ...customer, ...effect });
      assert.ok(response.overrides, JSON.stringify(response));
      return response.overrides[0].id;
    };
    await openByName(page, "cafe");
    await agree("is denied", false);

    for (const effect of [{ at_least: { monthly: 500 } }, { quotas: { monthly: null } }, { tier: "pro" }]) {
      const id = await set({ policy: "plan", ...effect });
      await agree(/is (within its limits|allowed|in overage)|had .* in the last day/, true);
      const block = await set({ block: true });
      await agree("is blocked", false);
      await admin("overrides/remove", { id: block });
      await agree(/is (within its limits|allowed|in overage)|had .* in the last day/, true);
      await admin("overrides/remove", { id });
      await agree("is denied", false);
    }
  });
});

test("a quota that is changed from a key's page is the customer's", async () => {
  await check("key-1", 1_000);
  await open("#caller", async (page, heading) => {
    await page.route("**/v1/overrides/search", async (route) => {
      await setTimeout(1_500);
      await route.fallback();
    }, { times: 1 });
    await lookUp(page, "key-1");
    await heading(/is denied|No policy applies/);
    assert.match(await page.locator("#announcement").textContent(), /is denied/);

    await page.locator("#change-quota").click();
    await page.locator("#override-quota").fill("2000");
    await page.locator("#override-submit").click();
    await page.getByText("Override saved").waitFor();
    assert.equal((await check("key-2")).allowed, true);

    await page.getByRole("button", { name: /^Remove customer/ }).press("Enter");
    await page.locator("#remove .main").press("Enter");
    await page.getByText("Override removed").waitFor();
    assert.equal(await page.evaluate(() => document.activeElement.id), "change-quota");
  });
});

test("a bearer key is blocked from its page, and the filter finds a key's and its customer's blocks", async () => {
  await open("#caller", async (page) => {
    await lookUp(page, "Bearer key-3");
    await page.locator("#block").click();
    await page.locator("#override-submit").click();
    await page.getByText("Override saved").waitFor();
    assert.equal((await check("key-3")).allowed, false);
  });
  await admin("overrides", { attribute: "customer", value: "globex", block: true });
  await open("#overrides", async (page) => {
    await admin("overrides", { attribute: "customer", value: "initech", block: true });
    await page.locator("#overrides li").nth(2).waitFor();
    await page.locator("#overrides-filter").fill("Bearer key-3");
    await page.locator("#overrides li").nth(1).waitFor();
    assert.equal(await page.locator("#overrides li").count(), 2);
  });
});

test("the API page fits a phone", async () => {
  await open("docs/", async (page) => assert.equal(await page.evaluate(() => innerWidth), 390), { viewport: { width: 390, height: 700 }, isMobile: true });
});

test("an invalid customers file is named at the top", async () => {
  cluster.write("customers.csv", CUSTOMERS.replace("api_key", "token"));
  await open("#overview", async (page, heading) => {
    await heading("The customer directory needs attention");
    assert.match(await page.locator("#verdict").textContent(), /customers\.csv/);
  });
});
