// The policy source and canary, comparing the old and new policies.

import { bar, count, duration, html, number, percent, sentence, sign } from "./dom.js";

const SIGNS = { waiting: "wait", running: "wait", promoted: "ok", rolled_back: "warn" };

/** The section for `release` of `/v1/status`. */
export function releaseSection({ source, source_up, current, canary }) {
  const row = (state, ...text) => html("li", sign(state), html("p", text));
  const isCompared = canary?.counts.requests > 0 && canary.state !== "promoted";
  return [
    html("header", html("h2", "Policy source"), html("span.small", "on this node")),
    html(
      "ul.signs",
      row(source_up ? "ok" : "warn", html("code", source), !source_up && " is unreachable"),
      row("ok", "Active: ", version(current)),
      canary && row(SIGNS[canary.state], html("b", "Canary. "), sentence(canary.summary)),
    ),
    canary && html("pre.changes", canary.changes.join("\n")),
    isCompared && comparison(canary, current),
  ];
}

function version({ hash, policies, clients, loaded_at_ms }) {
  const age = duration(Math.max(0, Date.now() - loaded_at_ms));
  const rows = clients > 0 && ` and ${count(clients, "row")} of clients`;
  return [`${number(policies)} ${policies === 1 ? "policy" : "policies"}`, rows, `, loaded ${age} ago, hash `, html("code", hash)];
}

function comparison({ counts, new: tried }, current) {
  const row = (name, { hash }, verb, denied) =>
    html(
      "tr",
      html("td", html("b", name), html("div.small", `hash ${hash}`)),
      html(
        "td",
        bar([{ colour: "denied", amount: denied }], counts.requests, 8),
        html("div.legend", html("span", `${verb} `, html("b", percent(denied, counts.requests)))),
      ),
    );
  return html(
    "table.fullness.comparison",
    html("thead", html("tr", html("th", "Policies"), html("th", `Of the same ${count(counts.requests, "request")}, on all nodes`))),
    html(
      "tbody",
      row("Old", current, "would have denied", counts.denied_old),
      row("New", tried, "denied", counts.denied_new),
    ),
  );
}
