// The frame of the console: views, theme, and a refresh every second.

import { request } from "./api.js";
import { refreshCaller } from "./caller.js";
import { byId, html, show } from "./dom.js";
import { drawApi } from "./openapi.js";
import { drawOverview, record } from "./overview.js";

const REFRESH_MS = 1_000;
const VIEWS = ["overview", "caller", "api"];

/** The last answer of `/v1/status`, and the error of a later request. */
let status, failure;

const view = () => VIEWS.find((name) => location.hash === `#${name}`) ?? VIEWS[0];

function draw() {
  for (const name of VIEWS) {
    byId(`${name}-view`).hidden = name !== view();
    document.querySelector(`nav a[href="#${name}"]`).ariaCurrent = name === view() ? "page" : null;
  }
  if (status) {
    const { node, region, version } = status.cluster;
    const wide = (text) => html("span.wide-only", text);
    show(byId("source"), wide("Node "), html("b", node), wide(` in ${region} · version ${version}`));
    document.title = `${failure || status.problems.length ? "(!) " : ""}${node} · Tidegate`;
  }
  if (view() === "overview") drawOverview(status, failure);
  if (view() === "api" && !document.hidden) drawApi();
}

async function refresh() {
  // A tab in the background costs the node nothing.
  if (!document.hidden) {
    try {
      [status, failure] = [await request("v1/status"), undefined];
      record(status);
    } catch (error) {
      failure = error;
    }
  }
  setTimeout(refresh, REFRESH_MS);
  draw();
  if (status && view() === "caller" && !document.hidden) refreshCaller(status);
}

/** The theme follows the system until the operator chooses one. */
function setUpTheme() {
  const [root, system] = [document.documentElement, matchMedia("(prefers-color-scheme: dark)")];
  const isDark = () => (root.dataset.theme ? root.dataset.theme === "dark" : system.matches);
  const label = () => (byId("theme").textContent = isDark() ? "Light" : "Dark");
  try {
    if (localStorage.theme) root.dataset.theme = localStorage.theme;
  } catch {
    // The browser forbids storage. A choice then lasts until the next reload.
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
  draw();
  if (status && view() === "caller") refreshCaller(status);
});
draw();
refresh();
