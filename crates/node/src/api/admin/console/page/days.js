// Draws a limit's usage by day, and the pace at which its quota will run out.

import { html, number } from "./dom.js";

/**
 * @typedef {{ day: string | null, source: string, used: number, overage: number }} Day
 * @typedef {{ days?: Day[], used: number, quota: number | null, reset_after_ms: number, local?: { window_ms: number } }} Limit
 */

const DAY_MS = 86_400_000;
/** @type {Record<string, string>} */
const UNDATED = { import: "imported", before_upgrade: "from before the upgrade", requests: "on unknown days" };

/** @param {string} day */
const dayText = (day) => new Date(day).toLocaleDateString("en", { month: "short", day: "numeric", timeZone: "UTC" });

/**
 * Adds the days without usage between the first and the last.
 * @param {Day[]} dated
 */
function withGaps(dated) {
  const [first, last] = [dated[0], dated[dated.length - 1]].map(({ day }) => Date.parse(day ?? ""));
  return Array.from({ length: (last - first) / DAY_MS + 1 }, (_, index) => {
    const day = new Date(first + index * DAY_MS).toISOString().slice(0, 10);
    return { used: 0, overage: 0, ...dated.find((entry) => entry.day === day), day };
  });
}

/**
 * Extrapolates the window's average rate, once a day of it has passed.
 * @param {Limit} limit
 */
function paceText({ used, quota, reset_after_ms: left, local }) {
  const elapsed = (local?.window_ms ?? 0) - left;
  if (!quota || used === 0 || used >= quota || elapsed < DAY_MS) return "";
  const lasts = ((quota - used) * elapsed) / used;
  if (lasts >= left) return `At this pace, the window ends with about ${number(Math.round(used + (used * left) / elapsed))} used.`;
  const days = Math.round(lasts / DAY_MS);
  return `At this pace, the quota runs out ${days < 1 ? "within a day" : `in about ${days} ${days === 1 ? "day" : "days"}`}.`;
}

/** @param {Limit} limit */
export function daysChart(limit) {
  const { days = [], quota, local } = limit;
  const dated = days.filter(({ day }) => day);
  const undated = days.filter(({ day }) => !day).map(({ used, source }) => `${number(used)} ${UNDATED[source]}`);
  const overage = days.reduce((sum, day) => sum + day.overage, 0);
  const notes = [
    overage > 0 && `Overage so far: ${number(overage)}.`,
    undated.length > 0 && `Not drawn: ${undated.join(", ")}.`,
    paceText(limit),
  ].filter(Boolean);
  const note = notes.length > 0 && html("p.small.note", notes.join(" "));
  if (!dated.length) return note;

  const all = withGaps(dated);
  const even = quota && local ? (quota * DAY_MS) / local.window_ms : 0;
  const top = Math.max(even, ...all.map(({ used }) => used));
  /** @param {string} tag @param {number} units */
  const block = (tag, units) => {
    const element = html(tag);
    element.style.height = `${(100 * units) / top}%`;
    return element;
  };
  const columns = all.map(({ day, used, overage }) => {
    const text = `${dayText(day)}: ${number(used)}${overage ? `, with an overage of ${number(overage)}` : ""}`;
    const column = html("li", block("span.over", overage), block("span.included", used - overage));
    return Object.assign(column, { title: text, ariaLabel: text });
  });

  const range = [...new Set([all[0].day, all[all.length - 1].day])].map(dayText).join(" to ");
  const busiest = `The busiest day had ${number(Math.max(...all.map(({ used }) => used)))}.`;
  const line = even > 0 && ` The dashed line is the quota spread evenly: ${number(Math.round(even))} a day.`;
  return [
    html("div.days", html("ol", columns), even > 0 && block("div.even", even)),
    html("p.small.note", `Usage by day, ${range}. ${busiest}`, line),
    note,
  ];
}
