// Cluster traffic: request rates by region and policy, and limit utilization.

import { publicRequest } from "./api.js";
import { bar, byId, html, key, list, number, percent, regionColour, sentence, show, svg } from "./dom.js";

/** How far back the charts go. */
const HISTORY_MS = 120_000;
/** The shortest time that the charts span, while the page is new. */
const MIN_CHART_MS = 15_000;
/** Rates are averaged over this time. */
const RATE_MS = 5_000;
/** The time that "nearly used up" describes. */
const NEAR_MS = 60_000;
const MAX_POLICY_ROWS = 12;
const MAX_LIMIT_ROWS = 6;

/** The responses from the last `HISTORY_MS`, the oldest first. Each has its `nodes` by region, name and boot. */
let history = [];
/** The error of the last request. */
let failure;
let isReading = false;

/** Adds a response from `/v1/traffic` to the history. */
export async function refreshTraffic() {
  if (isReading) return;
  isReading = true;
  try {
    record(await publicRequest("v1/traffic"));
    failure = undefined;
  } catch (error) {
    [history, failure] = [[], error];
  }
  isReading = false;
}

function record({ regions, missing_regions }) {
  const [at, nodes] = [performance.now(), new Map()];
  // A long pause would show as a flat line.
  if (at - history.at(-1)?.at > 2 * RATE_MS) history = [];
  for (const { region, nodes: own } of regions) {
    for (const node of own) {
      const policies = new Map(node.policies.map((policy) => [policy.name, policy]));
      // A node that has restarted counts from 0, so each boot has its own entry.
      nodes.set(`${region}/${node.node}/${node.boot}`, { ...node, region, policies });
    }
  }
  history = [...history.filter((sample) => at - sample.at <= HISTORY_MS), { at, nodes, missing: missing_regions }];
}

const newestNodes = () => [...(history.at(-1)?.nodes.values() ?? [])];

// Each of these selects some of a node's counters.
const ofCluster = (node) => node.requests;
const ofRegion = (region) => (node) => (node.region === region ? node.requests : undefined);
const ofPolicy = (policy) => (node) => node.policies.get(policy)?.requests;
const ofLimit = (policy, limit) => (node) => node.policies.get(policy)?.limits.find(({ name }) => name === limit);

/** The per-second rate of the counters that `pick` selects, summed over nodes. `undefined` before two samples. */
function rate(pick, span = RATE_MS, end = history.at(-1)) {
  const earlier = history.filter((sample) => sample.at < end.at && end.at - sample.at <= span);
  let sums;
  for (const [id, node] of end?.nodes ?? []) {
    const now = pick(node);
    const start = now && earlier.find(({ nodes }) => nodes.has(id) && pick(nodes.get(id)))?.nodes.get(id);
    if (!start || start.at_ms >= node.at_ms) continue;
    sums ??= {};
    for (const [name, before] of Object.entries(pick(start)).filter(([name]) => name !== "name")) {
      sums[name] = (sums[name] ?? 0) + (1000 * Math.max(0, now[name] - before)) / (node.at_ms - start.at_ms);
    }
  }
  return sums;
}

/** A limit's denials: `recent` per second over the last minute, and `total` since the nodes have started. */
export function denialsOf({ policy, limit }) {
  const pick = ofLimit(policy, limit);
  const total = newestNodes().reduce((sum, node) => sum + (pick(node)?.exceeded ?? 0), 0);
  return { recent: rate(pick, NEAR_MS)?.exceeded ?? 0, total };
}

const regions = () => [...new Set(newestNodes().map((node) => node.region))];
const deniedText = ({ allowed, denied }) => percent(denied, allowed + denied);

/** The traffic in three figures, each as name, value and unit. */
export function trafficFacts() {
  const [now, missing] = [rate(ofCluster), history.at(-1)?.missing ?? []];
  const where = missing.length ? `without ${list(missing)}` : "in all regions";
  const share = ({ allowed, denied }) => denied / (allowed + denied);
  const [worst] = regions()
    .map((region) => ({ region, ...rate(ofRegion(region)) }))
    .filter(({ denied }) => denied > 0)
    .sort((a, b) => share(b) - share(a));
  return [
    [`Allowed ${where}`, now ? number(now.allowed) : "–", "per second"],
    [`Denied ${where}`, now ? number(now.denied) : "–", now?.denied ? `per second, ${deniedText(now)}` : "per second"],
    ["Highest denial rate", worst?.region ?? (now ? "none" : "–"), worst ? `denies ${deniedText(worst)}` : ""],
  ];
}

/** Draws the three sections about traffic. */
export function drawTraffic(cluster) {
  const waiting = !history.length && html("p.empty", failure ? sentence(failure.message) : "Measuring…");
  show(byId("region-traffic"), waiting || regionTraffic(cluster));
  show(byId("policy-traffic"), waiting || policyTraffic());
  show(byId("near"), waiting || nearlyUsedUp());
}

function regionTraffic(cluster) {
  const { missing } = history.at(-1);
  const rows = [...regions(), ...missing].sort().map((region) => ({
    label: [key(regionColour(cluster, region)), html("b", region)],
    note: missing.includes(region) && html("b.bad", "unreachable"),
    pick: ofRegion(region),
  }));
  return trafficTable("region-traffic", "Region", rows, { sharesScale: true });
}

/** The policies of all nodes, the busiest first. */
function policies() {
  const all = new Map();
  for (const policy of newestNodes().flatMap((node) => [...node.policies.values()])) {
    const total = (all.get(policy.name)?.total ?? 0) + policy.requests.allowed + policy.requests.denied;
    all.set(policy.name, { ...policy, total });
  }
  return [...all.values()].sort((a, b) => b.total - a.total);
}

function policyTraffic() {
  const all = policies();
  if (!all.length) return html("p.empty", "No policies are active, so every request is allowed.");
  // Sort by name to keep rows from jumping around.
  const shown = all.slice(0, MAX_POLICY_ROWS).sort((a, b) => a.name.localeCompare(b.name));
  const row = ({ name, shadow }) => ({ label: html("b", name), note: shadow && "shadow mode", pick: ofPolicy(name) });
  const more = all.length - shown.length;
  return [
    trafficTable("policy-traffic", "Policy", shown.map(row)),
    html(
      "p.small.note",
      `Averaged over ${RATE_MS / 1000} s. Denied counts all limits of the policy. Each chart has its own scale.`,
      more > 0 && ` ${number(more)} more with fewer requests are not shown.`,
    ),
  ];
}

/** A table for the element `id`, with a chart and two rates in each row. */
function trafficTable(id, title, rows, { sharesScale } = {}) {
  // On the first render, there is no table to measure and no data to draw.
  const width = Math.max(40, byId(id).querySelector("th:nth-child(2)")?.clientWidth ?? 0);
  const series = rows.map(({ pick }) => pointsOf(pick));
  const highest = (points) => Math.max(1, ...points.map((point) => point.allowed + point.denied));
  const row = ({ label, note, pick }, place) => {
    const now = rate(pick);
    return html(
      "tr",
      html("td", label, note && html("div.small", note)),
      html("td", chart(series[place], highest(sharesScale ? series.flat() : series[place]), width)),
      html("td.number", now ? number(now.allowed) : "–"),
      html("td.number", now ? number(now.denied) : "–", now?.denied > 0 && html("div.small", deniedText(now))),
    );
  };
  const head = html(
    "tr",
    html("th", title),
    html("th", `Last ${number(Math.round(chartSpan() / 1000))} s`),
    html("th.number", key("allowed"), "Allowed"),
    html("th.number", key("denied"), "Denied"),
  );
  return html("table.traffic", html("thead", head), html("tbody", rows.map(row)));
}

/** The time that the charts span. The first sample has no rate. */
const chartSpan = () => Math.max(MIN_CHART_MS, history.at(-1).at - (history[1] ?? history[0]).at);

const pointsOf = (pick) =>
  history.map((sample) => ({ at: sample.at, ...rate(pick, RATE_MS, sample) })).filter((point) => "allowed" in point);

/** Denied requests on top of allowed ones, from 0 to `top`. */
function chart(points, top, width) {
  const [height, now] = [36, history.at(-1).at];
  const line = (value) =>
    points.map(
      (point) =>
        `${(width * (1 - (now - point.at) / chartSpan())).toFixed(1)} ${(height * (1 - value(point) / top)).toFixed(1)}`,
    );
  const [ground, allowed, all] = [
    line(() => 0),
    line((point) => point.allowed),
    line((point) => point.allowed + point.denied),
  ];
  const area = (colour, upper, lower) =>
    svg("path", { class: colour, d: `M${[...upper, ...lower.toReversed()].join("L")}z` });
  return svg(
    "svg",
    { width, height, "aria-hidden": true },
    svg("line", { class: "axis", x2: width, y1: height + 0.5, y2: height + 0.5 }),
    points.length > 1 && [
      area("allowed", allowed, ground),
      area("denied", all, allowed),
      svg("path", { class: "curve", d: `M${allowed.join("L")}` }),
    ],
  );
}

function nearlyUsedUp() {
  const limits = policies().flatMap((policy) =>
    policy.limits.map(({ name }) => ({ ...rate(ofLimit(policy.name, name), NEAR_MS), policy, name })),
  );
  const share = (limit) => (limit.near + limit.exceeded) / limit.checks;
  const full = limits.filter((limit) => share(limit) > 0).sort((a, b) => share(b) - share(a));
  if (history.length < 2) return html("p.empty", "Measuring…");
  if (!full.length) return html("p.empty", "No request has come near a limit while this page was open.");
  const row = ({ policy, name, checks, near, exceeded }) =>
    html(
      "tr",
      html("td", html("b", name), html("div.small", policy.name, policy.shadow && ", shadow mode")),
      html(
        "td",
        bar(
          [
            { colour: "denied", amount: exceeded },
            { colour: "near", amount: near },
          ],
          checks,
          8,
        ),
        html(
          "div.legend",
          exceeded > 0 && html("span", key("denied"), html("b", percent(exceeded, checks)), policy.shadow ? " would be denied" : " denied by this limit"),
          near > 0 && html("span", key("near"), html("b", percent(near, checks)), " allowed, but near it"),
        ),
      ),
    );
  const more = full.length - MAX_LIMIT_ROWS;
  return [
    html(
      "table.fullness",
      html("thead", html("tr", html("th", "Limit"), html("th", "Share of its requests"))),
      html("tbody", full.slice(0, MAX_LIMIT_ROWS).map(row)),
    ),
    html("p.small.note", "Near: the caller had used 80 % or more.", more > 0 && ` ${number(more)} more are not shown.`),
  ];
}
