// The console shell: routing, theme and polling.

import { publicRequest } from "./api.js";
import { refreshCaller } from "./caller.js";
import { byId, html, show } from "./dom.js";
import { refreshOverrides } from "./overrides.js";
import { drawOverview } from "./overview.js";
import { refreshPolicies } from "./policies.js";
import { refreshTop } from "./top.js";
import { refreshTraffic } from "./traffic.js";
import { callerInUrl } from "./usage.js";

const REFRESH_MS = 1_000;
/** Each view, and the function that reads its own data. No view waits for another one's request. */
const VIEWS = { overview: refreshTop, caller: refreshCaller, overrides: refreshOverrides, policies: refreshPolicies };

/** The latest response from `/v1/status`, and the error of a later request. */
let status, failure;
/** The same for `/v1/cluster/status`. */
let fleet, fleetFailure;

function view() {
  if (callerInUrl()) return "caller";
  return [...document.querySelectorAll("nav a[href^='#']")].find((link) => link.hash === location.hash)?.hash.slice(1) ?? "overview";
}

function draw() {
  for (const name in VIEWS) byId(`${name}-view`).hidden = name !== view();
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.hash === `#${view()}` ? "page" : null;
  if (status) {
    const { node, region, version } = status.cluster;
    show(byId("source"), "Node ", html("b", node), ` in ${region} · version ${version}`);
    show(byId("attribute-names"), status.attributes.map((name) => html("option", name)));
    document.title = `${failure || fleetFailure || fleet?.healthy === false ? "(!) " : ""}${node} · Tidegate`;
  }
  if (view() === "overview") drawOverview(status, fleet, failure ?? fleetFailure);
}

async function refresh() {
  // Background tabs do not poll.
  if (!document.hidden) {
    refreshTraffic();
    try {
      [status, failure] = [{ ...(await publicRequest("v1/status")), readAt: performance.now() }, undefined];
    } catch (error) {
      failure = error;
    }
  }
  setTimeout(refresh, REFRESH_MS);
  refreshView();
}

/** Polls separately, because an unreachable region delays this response. */
async function refreshFleet() {
  if (!document.hidden) {
    try {
      fleet = await publicRequest("v1/cluster/status");
      fleetFailure = undefined;
    } catch (error) {
      fleetFailure = error;
    }
  }
  setTimeout(refreshFleet, REFRESH_MS);
  draw();
}

function refreshView() {
  draw();
  if (status && !document.hidden) VIEWS[view()](status);
}

/** The theme follows the system until the operator chooses one. */
function setUpTheme() {
  const [root, system] = [document.documentElement, matchMedia("(prefers-color-scheme: dark)")];
  const isDark = () => (root.dataset.theme ? root.dataset.theme === "dark" : system.matches);
  const label = () => (byId("theme").textContent = isDark() ? "Light" : "Dark");
  try {
    if (localStorage.theme) root.dataset.theme = localStorage.theme;
  } catch {
    // The browser blocks storage, so the choice only persists until the next reload.
  }
  system.onchange = label;
  byId("theme").onclick = () => {
    root.dataset.theme = isDark() ? "light" : "dark";
    label();
    localStorage.theme = root.dataset.theme;
  };
  label();
}

setUpTheme();
addEventListener("resize", draw);
addEventListener("hashchange", () => {
  refreshView();
  // The link that was followed may be in the view that is now hidden.
  if (!document.activeElement.checkVisibility() || document.activeElement === document.body) document.querySelector("main").focus();
  scrollTo(0, 0);
});
draw();
refresh();
refreshFleet();
