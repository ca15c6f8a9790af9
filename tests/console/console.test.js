// The console in a real browser. Each test also fails on a script error, a violation of the content security policy,
// or a request to another host.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { launchBrowser } from "./browser.js";
import { READ_TOKEN, startCluster, TOKEN } from "./cluster.js";

// No window ends during a test.
const POLICIES = `
[[policy]]
name = "api"
match = { route = "/api/**" }
key = ["api_key"]
limit = [{ name = "quota", quota = 2, window = "400d", scope = "global" }]
tier.premium.quota.quota = 3
override = [{ match = { api_key = "banned" }, quota = { quota = 0 } }]

[[policy]]
name = "plan"
match = { route = "/plan" }
key = ["api_key"]
labels = ["customer", "tier"]
limit = [
  { name = "quota", quota = 10, window = "400d", scope = "global" },
  { name = "bucket", quota = 100, window = "300d", algorithm = "token-bucket", burst = 50, scope = "region" },
]
tier.free = {}
tier.premium.quota.quota = 1000

[[policy]]
name = "login"
match = { route = "/login" }
key = ["api_key"]
labels = ["ip"]
limit = [{ name = "failures", quota = 1, window = "200d", ban = "1h" }]

[[policy]]
name = "reports"
match = { route = "/reports" }
key = ["api_key"]
labels = ["customer"]
limit = [{ name = "exports", quota = 5, window = "100d" }]

[[policy]]
name = "seats"
match = { team = "**" }
key = ["team"]
labels = ["team"]
limit = [{ name = "quota", quota = 5, window = "90d", scope = "global" }]

[[policy]]
name = "local"
match = { site = "**" }
key = ["site"]
labels = ["site"]
limit = [{ name = "quota", quota = 5, window = "90d", scope = "region" }]
`;

let browser, context, cluster;

before(async () => {
  browser = await launchBrowser();
  context = await browser.newContext();
  cluster = await startCluster(["eu", "us", "ap"], POLICIES);
});

after(() => Promise.all([browser?.close(), cluster?.stop()]));

/** Opens the console of region eu under a DNS name, and runs `steps`. */
async function inConsole(view, steps) {
  const origin = cluster.eu.admin.replace("127.0.0.1", "console.test");
  const page = await context.newPage();
  page.setDefaultTimeout(15_000);
  const errors = [];
  page.on("pageerror", (error) => errors.push(error.message));
  page.on("request", (request) => {
    const url = new URL(request.url());
    const hasOtherQuery = url.search && !/^\?policy=\w+&limit=\w+&by=\w+&count=\d+$/.test(url.search);
    if (url.origin !== origin || hasOtherQuery) errors.push(`request to ${url}`);
  });
  await page.exposeFunction("violated", (directive) => errors.push(`violation of ${directive}`));
  await page.addInitScript(() =>
    addEventListener("securitypolicyviolation", (event) => globalThis.violated(event.violatedDirective)),
  );
  try {
    await page.goto(`${origin}/#${view}`);
    await steps(page, (name) => page.getByRole("heading", { name, exact: true }).first().waitFor());
  } finally {
    await page.close();
    assert.deepEqual(errors, []);
  }
}

async function check(node, attributes, cost = 1) {
  const response = await fetch(`${node.http}/v1/check`, { method: "POST", body: JSON.stringify({ attributes, cost }) });
  return (await response.json()).allowed;
}

async function lookUp(page, attributes) {
  for (const [name, value] of Object.entries(attributes)) await page.getByLabel(name, { exact: true }).fill(value);
  await page.keyboard.press("Enter");
}

async function enterToken(page, token) {
  await page.getByRole("textbox", { name: "Admin or read-only token" }).fill(token);
  await page.keyboard.press("Enter");
}

const click = (page, name) => page.getByRole("button", { name }).click();

async function admin(node, path, body) {
  const response = await fetch(`${node.admin}/v1/${path}`, { method: "POST", headers: { authorization: `Bearer ${TOKEN}` }, body: JSON.stringify(body) });
  return { status: response.status, ...(await response.json()) };
}

/** Retries until `condition` holds: labels are stored, and changes replicated, in the background. */
async function until(condition) {
  for (let attempt = 0; attempt < 100; attempt++) {
    if (await condition()) return;
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
  assert.fail(`timed out: ${condition}`);
}

/** Searches in the overview, once `expected` callers have a matching name. */
async function search(page, name, expected = 1) {
  await until(async () => (await admin(cluster.eu, "callers/search", { name })).callers.length === expected);
  await page.getByRole("link", { name: "Overview" }).click();
  await page.getByLabel("Find a caller").fill(name);
  await page.keyboard.press("Enter");
}

async function setPartition(node, to, partition) {
  const request = { method: "PUT", headers: { authorization: `Bearer ${TOKEN}` }, body: JSON.stringify({ to, partition }) };
  assert.equal((await fetch(`${node.admin}/v1/faults`, request)).status, 200);
}

test("a caller is looked up, reset after a confirmation, and admitted again", () =>
  inConsole("caller", async (page, heading) => {
    // The name must be escaped.
    const name = "<img src=x onerror=alert(1)>";
    const caller = { api_key: name, route: "/api/orders", tier: "premium" };
    for (const node of [cluster.eu, cluster.eu, cluster.us]) assert.equal(await check(node, caller), true);

    await lookUp(page, caller);
    await enterToken(page, "a-wrong-token-of-a-stranger");
    await page.getByText("The node rejected this token.").waitFor();
    await enterToken(page, TOKEN);
    await heading(`${name} is denied`);
    assert.match(
      await page.locator(".limit").innerText(),
      /3 of 3 used.*eu 2.*us 1.*Quota source: tier "premium"/s,
    );
    assert.equal(await check(cluster.eu, caller), false);
    await page.getByText("Only policies with labels record denials.").waitFor();

    const resets = [];
    const isReset = (request) => request.url().endsWith("/v1/reset") && !request.postDataJSON().dry_run;
    page.on("request", (request) => isReset(request) && resets.push(request));
    await page.getByRole("button", { name: "Reset this caller" }).click();
    const box = page.getByRole("checkbox", { name: /api\/quota 3 of 3 used/ });
    await box.uncheck();
    assert.equal(await page.getByRole("button", { name: "Reset", exact: true }).isDisabled(), true);
    await page.getByRole("button", { name: "Cancel" }).click();
    await page.getByRole("button", { name: "Reset this caller" }).click();
    assert.equal(resets.length, 0);
    assert.equal(await box.isChecked(), true);
    await page.getByRole("button", { name: "Reset", exact: true }).click();
    await heading(`${name} is allowed`);
    await page.locator(".limit").getByText("0 of 3").waitFor();

    // A dry run charges nothing, so the full quota remains afterwards.
    await page.getByLabel("Cost").fill("4");
    await page.getByText("Would be denied. Waiting does not help.").waitFor();
    await page.getByLabel("Cost").fill("3");
    await page.getByText("Would be allowed.").waitFor();
    for (const allowed of [true, true, true, false]) assert.equal(await check(cluster.eu, caller), allowed);
  }));

test("the overview lists the callers of all regions, and a click or a name opens one", () =>
  inConsole("overview", async (page, heading) => {
    const of = (customer, tier) => ({ api_key: `key of ${customer}`, route: "/plan", customer, tier });
    // The name must be escaped, and must not widen the page.
    const near = `<img src=x onerror=alert(1)>${"w".repeat(220)}`;
    assert.equal(await check(cluster.us, of(near, "free"), 9), true);
    // The denial comes from the token bucket, which is not the selected limit.
    for (const allowed of [true, false]) assert.equal(await check(cluster.ap, of("acme", "premium"), 40), allowed);

    await page.setViewportSize({ width: 390, height: 800 });
    await page.locator("#region-traffic").getByText("ap", { exact: true }).waitFor();
    await enterToken(page, "a-wrong-token-of-a-stranger");
    await page.locator("#top-notice").getByText("The node rejected this token.").waitFor();
    await enterToken(page, TOKEN);
    const first = (list, name) => page.locator(`#top-${list} li:first-child`).getByRole("link", { name });
    await first("share", /^<img .* 90\s% 9 of 10$/).waitFor();
    await first("used", /^acme.*premium · ID \w{8} 40 in ap of 1,000$/).waitFor();
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390);
    await first("denied", /^acme.*premium · ID \w{8} 1 plan\/bucket in ap$/).click();
    await heading("acme had 1 denial in the last day");
    await page.getByRole("img", { name: "Chart of 1 denial" }).locator("rect").waitFor();
    await page.locator("#denials").getByText("plan/bucket in ap: quota exceeded").waitFor();
    assert.match(page.url(), /#caller\/plan\/[0-9a-f]{32}$/);
    assert.match(await page.locator("#limits").innerText(), /40 of 1,000.*premium.*40 of 50 tokens used/s);

    await page.goBack();
    await page.getByLabel("Find a caller").fill("onerror");
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: /^<img .*… is near its quota$/ }).waitFor();
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390);

    await page.getByRole("link", { name: "Policies" }).click();
    await page.locator("#in-force").getByText("quota 1000").waitFor();
  }));

test("a caller's page shows all its policies and grants a credit", () =>
  inConsole("overview", async (page, heading) => {
    const globex = { api_key: "key of globex", customer: "globex", tier: "premium" };
    assert.equal(await check(cluster.us, { ...globex, route: "/reports" }, 5), true);
    assert.equal(await check(cluster.us, { ...globex, route: "/plan" }, 20), true);

    await enterToken(page, TOKEN);
    await page.locator("#top-used").getByRole("link", { name: /^globex/ }).click();
    await heading("Policy reports");
    await heading("globex is denied");

    await page.getByRole("button", { name: "Reset this caller" }).click();
    // The limit is used up, but it is billed.
    const billed = page.getByRole("checkbox", { name: /^reports\/exports/ });
    assert.equal(await billed.isChecked(), false);
    await billed.check();
    await page.getByText("This erases billable usage.").waitFor();
    await page.getByRole("button", { name: "Cancel" }).click();

    await page.getByRole("button", { name: "Grant a credit" }).click();
    await page.locator("#credit-limit").selectOption("reports/exports");
    await page.getByLabel("Amount").fill("10");
    await page.keyboard.press("Enter");
    await page.getByText("Granted 10").waitFor();
    await page.locator("#limits").getByText("5 of 15").waitFor();
    assert.equal(await check(cluster.us, { ...globex, route: "/reports" }), true);
  }));

test("a quota is raised, and a key is blocked and unblocked", () =>
  inConsole("caller", async (page, heading) => {
    const caller = { api_key: "leaked", route: "/api/orders", tier: "premium" };
    await lookUp(page, caller);
    await enterToken(page, TOKEN);

    await click(page, "Change quota or tier");
    await page.getByLabel("Expires").selectOption("In 3 days");
    await page.getByLabel("New quota").fill("60");
    await page.getByLabel("Note").fill("launch week");
    await page.keyboard.press("Enter");
    await page.locator(".limit", { hasText: /0 of 60 used.*run-time override on api_key until/ }).waitFor();

    await page.getByText("api/quota set to at least 60.").waitFor();

    await click(page, "Block…");
    await click(page, /^Block$/);
    await heading("leaked is blocked");
    await page.getByText("Would be denied. Blocked by a run-time override on api_key.").waitFor();
    assert.equal(await check(cluster.eu, caller), false);

    await page.getByRole("link", { name: "all overrides" }).click();
    await page.getByText(/^Denied 1 check, most recently .* ago$/).waitFor();
    await click(page, /^Remove api_key \(hash \w+\): Blocked/);
    await click(page, /^Remove$/);
    await page.getByText("Override removed.").waitFor();
    assert.equal(await check(cluster.eu, caller, 50), true);

    // The read-only token sees the remaining override, but no way to change it.
    await page.reload();
    await enterToken(page, READ_TOKEN);
    await page.getByText("launch week").waitFor();
    await page.locator("#overrides-view").getByText("Your token is read-only.").waitFor();
    assert.equal(await page.locator("main").getByRole("button").count(), 0);
  }));

test("a block that cannot match has a warning, and a quota is lowered only by choice", () =>
  inConsole("overrides", async (page) => {
    const select = async (attribute, value) => {
      await page.getByRole("combobox", { name: "Attribute" }).fill(attribute);
      await page.getByRole("textbox", { name: "Value" }).fill(value);
    };
    await enterToken(page, TOKEN);

    await click(page, "Block…");
    await select("X-API-Key", "stolen");
    await click(page, /^Block$/);
    for (const id of ["#overrides-outcome", "#overrides"]) await page.locator(id).getByText("did you mean api_key?").waitFor();
    assert.equal(await page.getByText("Blocked in all policies").count(), 0);
    await click(page, /^Remove X-API-Key/);
    await click(page, /^Remove$/);

    await click(page, "Change quota or tier");
    await select("api_key", "noisy");
    await page.getByLabel("New quota").fill("1");
    await page.getByLabel("Apply as").selectOption("quotas");
    await click(page, "Save");
    await page.locator("#overrides").getByText("api/quota set to exactly 1").waitFor();
    assert.equal(await check(cluster.eu, { api_key: "noisy", route: "/api/orders" }, 2), false);
  }));

test("the overview shows a ban in another region, and a region that denies more than the others", () =>
  inConsole("overview", async (page) => {
    const guesser = { api_key: "guesser", route: "/login", ip: "203.0.113.9" };
    for (const allowed of [true, false]) assert.equal(await check(cluster.us, guesser), allowed);
    await enterToken(page, TOKEN);
    await page.locator("#top-banned").getByRole("link", { name: /^203\.0\.113\.9.*ID \w{8} (59|1).* login\/failures$/ }).waitFor();

    const blocked = { api_key: "banned", route: "/api/orders" };
    const load = setInterval(() => check(cluster.ap, blocked).catch(() => {}), 100);
    await page.locator("#facts").getByText(/^ap denies 100\s%$/).waitFor().finally(() => clearInterval(load));
  }));

test("a lookup explains a missing tier, an unmatched request and a block", () =>
  inConsole("caller", async (page, heading) => {
    await lookUp(page, { api_key: "paying", route: "/plan" });
    await enterToken(page, TOKEN);
    await heading("paying may be allowed: attributes are missing");
    await page.getByText("This assumes requests without a tier.").waitFor();
    await lookUp(page, { tier: "premium" });
    await heading("paying has no recorded usage");

    await lookUp(page, { api_key: "banned", route: "/other", tier: "" });
    await heading("No policy applies");
    await page.getByText("api needs route like /api/**").waitFor();
    await lookUp(page, { route: "/api/orders" });
    await heading("banned is blocked");
    await page.getByText("api/quota has a quota of 0 (file override 1).").waitFor();
  }));

test("a raise reaches a caller whose name is truncated, or has a space or a wildcard", () =>
  inConsole("overview", async (page) => {
    await enterToken(page, TOKEN);
    const long = "شركة".repeat(50);
    for (const [team, part] of [["Acme Inc ", "acme inc"], [" 5* \\ Hotels\u202e", "hotels"], [long, "شركة"]]) {
      assert.equal(await check(cluster.eu, { team }, 5), true);
      await search(page, part);
      await page.getByRole("heading", { name: /^[^\u202e]* is denied$/ }).waitFor();
      await click(page, "Change quota or tier");
      await page.getByLabel("New quota").fill("20");
      await page.getByLabel("Note").fill("é".repeat(200));
      if (team === long) {
        const value = page.getByRole("textbox", { name: "Value" });
        assert.equal(await value.inputValue(), "");
        await value.fill(long.slice(0, 128));
        await click(page, "Save");
        await page.getByText("does not identify the caller on this page").waitFor();
        await value.fill(long);
      }
      await click(page, "Save");
      await page.locator("#limits").getByText("5 of 20").waitFor();
      assert.equal(await check(cluster.eu, { team }), true);
    }
  }));

test("search ignores case and accents, and lists partial matches after an exact one", () =>
  inConsole("overview", async (page) => {
    await enterToken(page, TOKEN);
    for (const team of ["École Müller", "Ромашка", "Cafe\u0301", "umbrella", "a-umbrella-eu"]) await check(cluster.us, { team });
    for (const [typed, team] of [["ecole", "École Müller"], ["MÜLLER", "École Müller"], ["ромашка", "Ромашка"], ["Café", "Cafe\u0301"]]) {
      await search(page, typed);
      await page.getByRole("heading", { name: `${team} is ` }).waitFor();
    }
    await search(page, "umbrella", 2);
    await page.getByText("Found 2 callers.").waitFor();
    assert.deepEqual(await page.locator("#found bdi").allInnerTexts(), ["umbrella", "a-umbrella-eu"]);
  }));

test("a credit under a regional limit goes to the chosen region", () =>
  inConsole("overview", async (page) => {
    await enterToken(page, TOKEN);
    const caller = { site: "hooli" };
    assert.equal(await check(cluster.ap, caller, 5), true);
    await search(page, "hooli");
    await click(page, "Grant a credit");
    const region = page.locator("#credit-region");
    assert.equal(await region.evaluate((select) => select.checkValidity()), false);
    await region.selectOption({ label: "ap: 5 used" });
    await page.getByLabel("Amount").fill("10");
    await click(page, /^Grant$/);
    await page.getByText("in ap only").waitFor();
    await page.locator("#limits").getByText("5 of 15").waitFor();
    assert.equal(await check(cluster.ap, caller, 10), true);
    assert.equal(await check(cluster.eu, caller, 6), false);
    assert.equal((await admin(cluster.eu, "credit", { attributes: caller, amount: 1, region: "mars" })).status, 400);
  }));

test("one of a customer's keys is blocked, found by its value and unblocked", () =>
  inConsole("overview", async (page, heading) => {
    await enterToken(page, TOKEN);
    const of = (api_key) => ({ api_key, route: "/reports", customer: "soylent" });
    await check(cluster.eu, of("first"));
    await search(page, "soylent");
    await page.getByText("api_key is not stored in full").waitFor();
    await check(cluster.eu, of("second"));
    await click(page, "Block…");
    await page.getByRole("textbox", { name: "Value" }).fill("first");
    await click(page, /^Block$/);
    await heading("first is blocked");
    assert.deepEqual([await check(cluster.eu, of("first")), await check(cluster.eu, of("second"))], [false, true]);

    await search(page, "soylent", 2);
    await page.getByText("Found 2 callers.").waitFor();
    assert.equal(new Set(await page.locator("#found li").allInnerTexts()).size, 2);
    await page.locator("#found a").first().click();
    await page.getByText("There are blocks by api_key").waitFor();

    await admin(cluster.eu, "overrides", { attribute: "ip", value: "10.9.8.0/24", block: true });
    await page.getByRole("link", { name: "Overrides", exact: true }).click();
    for (const [value, row] of [["first", /^Remove api_key \(hash/], ["10.9.8.7", /^Remove ip=10/]]) {
      await page.getByLabel("Filter").fill(value);
      await click(page, row);
      assert.equal(await page.locator("#overrides li").count(), 1);
      await click(page, /^Remove$/);
      await page.locator("#overrides").getByText("No override matches.").waitFor();
      await page.getByText("this block no longer applies").waitFor();
    }
    assert.equal(await check(cluster.eu, of("first")), true);
  }));

test("an open page follows a block, lifts it, and asks for a new token", () =>
  inConsole("overview", async (page, heading) => {
    await enterToken(page, TOKEN);
    await check(cluster.eu, { team: "wonka" });
    await search(page, "wonka");
    await heading("wonka is allowed");
    await admin(cluster.us, "overrides", { attribute: "team", value: "wonka", block: true });
    await page.getByRole("heading", { name: "wonka is blocked" }).waitFor({ timeout: 8_000 });
    await click(page, /^Remove team=wonka/);
    await click(page, /^Remove$/);
    await heading("wonka is allowed");
    assert.equal(await check(cluster.eu, { team: "wonka" }), true);

    try {
      cluster.write("token", `new-${TOKEN}`);
      await heading("Enter a token");
      await enterToken(page, `new-${TOKEN}`);
      await check(cluster.eu, { team: "wonka" });
      await page.locator("#limits").getByText("3 of 5").waitFor();
    } finally {
      cluster.write("token", TOKEN);
      await until(async () => (await admin(cluster.eu, "callers/search", { name: "wonka" })).status === 200);
    }
  }));

test("the largest raise is shown as in force, and a network outside `ip` is rejected", () =>
  inConsole("overrides", async (page) => {
    await enterToken(page, TOKEN);
    const raise = (quota, ttl_seconds) => admin(cluster.eu, "overrides", { attribute: "team", value: "stark", policy: "seats", at_least: { quota }, ttl_seconds });
    await raise(5_000);
    assert.match((await raise(2_000, 3_600)).warnings[0], /the larger one applies/);
    const covered = page.locator("#overrides li", { hasText: "Covered by" });
    await covered.getByText("at least 2,000").waitFor();
    assert.equal(await covered.count(), 1);

    // The focus follows its row when a newer override moves it down.
    await covered.getByRole("button").focus();
    await admin(cluster.eu, "overrides", { attribute: "team", value: "wayne", policy: "seats", at_least: { quota: 9 } });
    await page.getByText("team=wayne").waitFor();
    assert.match(await page.evaluate(() => document.activeElement.ariaLabel), /stark.*2,000/);

    for (const [attribute, value] of [["client_ip", "10.9.8.0/24"], ["api_key", "sk_test_*"], ["team", "stark "]]) {
      assert.equal((await admin(cluster.eu, "overrides", { attribute, value, block: true })).status, 400);
    }
  }));

test("a malformed address opens the overview, and the policies load after an outage", () =>
  inConsole("caller/%zz/abcd", async (page, heading) => {
    await enterToken(page, TOKEN);
    await page.route("**/v1/policies/in-force", (route) => route.abort());
    await page.getByRole("link", { name: "Policies" }).click();
    await heading("The policies cannot be read");
    await page.unrouteAll();
    await heading("Active policies");
  }));

test("Swagger UI lists every endpoint, and loads nothing from another host", () =>
  inConsole("overview", async (page) => {
    await page.getByRole("link", { name: "API", exact: true }).click();
    await page.locator(".opblock").first().waitFor();
    const { paths } = await (await fetch(`${cluster.eu.admin}/openapi.json`)).json();
    const expected = Object.entries(paths).flatMap(([path, item]) =>
      Object.keys(item)
        .filter((method) => item[method].responses)
        .map((method) => `${method.toUpperCase()} ${path}`),
    );
    const titles = await page.locator(".opblock-summary-control").allInnerTexts();
    assert.deepEqual(titles.map((title) => title.split(/\s+/, 2).join(" ")).sort(), expected.sort());

    const endpoint = page.locator("#operations-checks-check");
    await endpoint.locator(".opblock-summary-control").press("Enter");
    await endpoint.getByText("The request is denied.").waitFor();
    assert.match(await endpoint.innerText(), /Request body.*"attributes".*Responses.*"allowed"/s);
  }));

test("shows a partition within 5 s, and its recovery", (t) =>
  inConsole("overview", async (page, heading) => {
    await heading("All is well");
    await enterToken(page, TOKEN);
    const start = performance.now();
    await Promise.all([setPartition(cluster.ap, "*", true), setPartition(cluster.eu, "ap", true), setPartition(cluster.us, "ap", true)]);
    await heading("Region ap is unreachable");
    const took = Math.round(performance.now() - start);
    t.diagnostic(`shown after ${took} ms`);
    assert.ok(took <= 5_000, `${took} ms`);
    await page.locator("#map").getByLabel(/ap: no link, for .* us: .* ms/).waitFor();
    await page.locator("#region-traffic").getByText("unreachable").waitFor();
    await page.locator("#top-used").getByText("No response from ap.").waitFor();

    await Promise.all([
      setPartition(cluster.ap, "*", false),
      setPartition(cluster.eu, "ap", false),
      setPartition(cluster.us, "ap", false),
    ]);
    await heading("All is well");
  }));

test("a rejected file and a lost node are shown", () =>
  inConsole("overview", async (page, heading) => {
    cluster.write("policies.toml", POLICIES.replace('{ api_key = "banned" }', '"initech"'));
    await page
      .locator("#health")
      .getByText(/Correct the file.*policies\.toml:8 has an error.*Affects ap-0/)
      .waitFor();
    // The page has no token, so it must not quote the file.
    assert.doesNotMatch(await page.content(), /initech/);
    cluster.eu.child.kill("SIGKILL");
    await heading("Lost connection to the node");
  }));
