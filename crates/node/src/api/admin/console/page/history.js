// A caller's denial history, as a chart and a list.

import { count, html, key, number, regionColour, svg } from "./dom.js";
import { limitName } from "./usage.js";

const INTERVAL_MS = 5 * 60_000;
const COLUMN_MS = 30 * 60_000;
/** Nodes keep up to 26 hours. */
const COLUMNS = 53;
const HEIGHT = 96;
const VISIBLE_ROWS = 5;
const MAX_ROWS = 500;

const REASONS = {
  limit: "quota exceeded",
  quota_elsewhere: "other regions held the remaining quota",
  cost_exceeds_limit: "the cost exceeded the quota",
  too_many_reservations: "too many open reservations",
  max_reserve: "open reservations held the quota",
  store_recovering: "the store was recovering",
  store_unavailable: "the store was unavailable",
  overload: "the store was overloaded",
  shadow: "allowed, but over a shadow limit",
};

const clock = new Intl.DateTimeFormat("en-GB", { weekday: "short", hour: "2-digit", minute: "2-digit", timeZone: "UTC" });
const timeRange = (start, length) => `${clock.formatRange(start, start + length)} UTC`;
const total = (entries) => entries.reduce((sum, entry) => sum + entry.count, 0);
const cause = (entry) => [html("b", limitName(entry)), ` in ${entry.region}: ${REASONS[entry.reason] ?? entry.reason}`];

/** The denials under all policies, newest first. */
function entriesOf(policies) {
  const entries = policies.flatMap(({ policy, denials }) => denials?.entries.map((entry) => ({ ...entry, policy })) ?? []);
  return entries.sort((a, b) => b.at_ms - a.at_ms || b.count - a.count);
}

/** Summarizes the enforced denials, if there are any. */
export function denialSummary(policies) {
  const entries = entriesOf(policies).filter(({ reason }) => reason !== "shadow");
  if (!entries.length) return undefined;

  const hasOthers = entries[1]?.at_ms === entries[0].at_ms;
  const amount = count(total(entries), "denial");
  return { amount, text: [` Last denied ${timeRange(entries[0].at_ms, INTERVAL_MS)}${hasOthers ? ", most often" : ""} by `, cause(entries[0]), "."] };
}

export function historySection(policies, { cluster, listed }) {
  const entries = entriesOf(policies);
  const isRecorded = ({ policy }) => listed.some((limit) => limit.policy === policy);
  const row = (entry) => html("li", cause(entry), html("span.small", `${timeRange(entry.at_ms, INTERVAL_MS)} · ${count(entry.count, "request")}`));
  const rows = html("ul.rows.history", entries.slice(0, MAX_ROWS).map(row));
  // A list that scrolls must be reachable by keyboard.
  if (entries.length > VISIBLE_ROWS) rows.tabIndex = 0;

  return [
    entries.length ? [chart(entries, cluster), rows] : html("p.empty", "No denials were recorded."),
    entries.length > MAX_ROWS && html("p.small.note", `Showing the newest ${MAX_ROWS} of ${number(entries.length)} entries.`),
    policies.some(({ denials }) => denials?.incomplete) && html("p.small.note", html("b.warn", "This history may be incomplete.")),
    !policies.every(isRecorded) && html("p.small.note", "Only policies with ", html("code", "labels"), " record denials."),
  ];
}

/** Draws one column per half hour, stacked by region. */
function chart(entries, cluster) {
  // The browser's clock may be behind the node's.
  const now = Math.max(Date.now(), entries[0].at_ms);
  const start = (Math.floor(now / COLUMN_MS) - COLUMNS + 1) * COLUMN_MS;
  const columns = Array.from({ length: COLUMNS }, () => []);
  for (const entry of entries) columns[Math.floor((entry.at_ms - start) / COLUMN_MS)]?.push(entry);

  const peak = Math.max(1, ...columns.map(total));
  const regions = [...new Set(entries.map(({ region }) => region))].sort();
  const totalIn = (region, among) => total(among.filter((entry) => entry.region === region));
  const drawColumn = (column, index) => {
    const position = { x: `${(100 * index) / COLUMNS}%`, width: `${80 / COLUMNS}%` };
    let y = HEIGHT;
    return regions.map((region) => {
      const amount = totalIn(region, column);
      if (!amount) return undefined;

      const height = Math.max(2, (HEIGHT * amount) / peak);
      y -= height;
      const title = svg("title", {}, `${timeRange(start + index * COLUMN_MS, COLUMN_MS)}: ${number(amount)} in ${region}`);
      return svg("rect", { class: regionColour(cluster, region), ...position, y, height }, title);
    });
  };

  const gridLines = [0, HEIGHT / 2, HEIGHT].map((y) => svg("line", { class: "axis", x2: "100%", y1: y, y2: y }));
  const label = `Chart of ${count(total(entries), "denial")} in the last day`;
  const legend = regions.map((region) => html("span", key(regionColour(cluster, region)), `${region} `, html("b", number(totalIn(region, entries)))));
  return html(
    "div.chart",
    html("div.legend", legend, html("span.small", `peak: ${number(peak)} in 30 min`)),
    svg("svg", { width: "100%", height: HEIGHT, role: "img", "aria-label": label }, gridLines, columns.map(drawColumn)),
    html("div.ticks.small", [clock.format(start), clock.format(start + ((COLUMNS - 1) / 2) * COLUMN_MS), "now"].map((text) => html("span", text))),
  );
}
