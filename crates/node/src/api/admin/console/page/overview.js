// The overview: whether all is well, the regions, and the traffic of this node.

import {
  bar,
  byId,
  count,
  duration,
  html,
  key,
  list,
  number,
  percent,
  sentence,
  show,
  showLead,
  sign,
  svg,
} from "./dom.js";
import { isCut, isReached, regionMap } from "./map.js";
import { releaseSection } from "./release.js";
import { webhooksSection } from "./webhooks.js";

/** How far back the charts go. */
const HISTORY_MS = 120_000;
/** The shortest time that the charts span, while the page is new. */
const CHART_MIN_MS = 15_000;
/** Rates are means over this time. */
const RATE_MS = 5_000;
/** The time that "nearly used up" describes. */
const NEAR_MS = 60_000;
const POLICY_ROWS_MAX = 12;
const LIMIT_ROWS_MAX = 6;
const PROBLEM_ROWS_MAX = 8;

// By `kind`, the gravest first. Without `action`, the node's text ends with one, after a colon.
const PROBLEMS = {
  store: {
    state: "bad",
    title: "The store fails",
    effect: "Policies decide by `on_store_failure` meanwhile",
    action: "check the store of this region",
  },
  mismatch: { state: "bad", title: "Settings of nodes do not fit", effect: "Limits are counted wrongly meanwhile" },
  duplicate_name: {
    state: "bad",
    title: "Two nodes have the same name",
    effect: "Other nodes do not receive the counts of this one",
  },
  silent_region: {
    state: "bad",
    title: "A region is cut off",
    effect:
      "Each side keeps deciding, without the other's counts. Global limits that are `eventual` or `plain` may be exceeded",
  },
  limits_closed: {
    state: "bad",
    title: "Strict and bounded limits refuse requests as a precaution",
    effect: "They are closed: this node cannot be sure how much is left, so it refuses even callers within their limit",
    action: "wait, or fix the cause",
  },
  quarantine: {
    state: "warn",
    title: "A node is in quarantine",
    effect: "Its counts are ignored meanwhile",
    action: "find out who uses its certificate",
  },
  rejected_file: {
    state: "warn",
    title: "A file was rejected",
    effect: "The node goes on with the last valid one",
    action: "correct the file",
  },
  certificate: {
    state: "bad",
    title: "The node's certificate has expired",
    effect: "Other nodes refuse it, so it gets no counts and sends none",
    action: "make a new certificate",
  },
  policy_source: {
    state: "warn",
    title: "The source of policies needs attention",
    effect: "The last good policies stay in force",
    action: "check the source and its cache",
  },
  rolled_back: {
    state: "warn",
    title: "New policies were rolled back",
    effect: "The old ones hold for all callers again",
    action: "correct the policies in their source",
  },
  webhooks: {
    state: "warn",
    title: "Webhooks need attention",
    effect: "Some deliveries are late, or wait for you",
  },
  policy_drift: {
    state: "warn",
    title: "Nodes have different policies",
    effect: "They may decide the same request differently",
  },
  missing_node: {
    state: "warn",
    title: "A node is not connected",
    effect: "Other nodes of its region still answer",
    action: "start it, unless you have removed it",
  },
  starting: {
    state: "wait",
    title: "This node is starting",
    effect: "It is not ready for checks yet",
    action: "nothing to do",
  },
  stopping: {
    state: "wait",
    title: "This node is stopping",
    effect: "Clients should use another node",
    action: "nothing to do",
  },
};

/** The answers of the last `HISTORY_MS`, the oldest first. */
let history = [];

/** Adds an answer of `/v1/status` to the history. */
export function record(status) {
  const [at, last] = [performance.now(), history.at(-1)];
  // A node that has restarted counts from 0, and a long pause would show as a flat line.
  if (last && (last.boot !== status.cluster.boot || at - last.at > 2 * RATE_MS)) history = [];
  const policies = new Map(status.policies.map((policy) => [policy.name, policy]));
  history.push({ at, boot: status.cluster.boot, requests: status.requests, policies });
  history = history.filter((sample) => at - sample.at <= HISTORY_MS);
}

/** How much the counters that `pick` selects have grown, in the `span` ms before sample `end`. */
function growth(pick, span, end = history.at(-1)) {
  const start = history.find((sample) => end.at - sample.at <= span && pick(sample));
  if (!pick(end) || !start || start.at >= end.at) return undefined;
  const grown = Object.entries(pick(end)).map(([name, value]) => [name, Math.max(0, value - pick(start)[name])]);
  return { ...Object.fromEntries(grown), seconds: (end.at - start.at) / 1000 };
}

/** Requests a second, or `undefined` before the second sample. */
function rate(pick, end) {
  const grown = growth(pick, RATE_MS, end);
  return grown && { allowed: grown.allowed / grown.seconds, refused: grown.refused / grown.seconds };
}

/** Draws the last `status`. After a `failure`, it is shown as outdated. */
export function drawOverview(status, failure) {
  const problems = status ? problemsOf(status) : [];
  showLead(byId("verdict"), verdict(status, problems, failure));
  byId("overview-data").hidden = !status;
  byId("overview-data").classList.toggle("outdated", Boolean(failure));
  if (!status) return;
  show(byId("facts"), facts(status));
  const others = status.cluster.regions.length;
  show(byId("map-note"), others ? `round trips from ${status.cluster.node}` : "there are no others");
  show(byId("map"), regionMap(status.cluster, byId("map").clientWidth));
  show(byId("health"), health(status, problems));
  show(byId("policies"), traffic(status));
  show(byId("near"), nearlyUsedUp(status));
  show(byId("release"), status.release && releaseSection(status.release));
  byId("webhooks").hidden = !status.webhooks;
  show(byId("webhooks"), status.webhooks && webhooksSection(status.webhooks));
}

function problemsOf({ problems, cluster }) {
  const cut = cluster.regions.filter(isCut).map((region) => region.region);
  const kinds = Object.keys(PROBLEMS);
  // The node reports only regions that are silent as a whole.
  const missing = [cluster, ...cluster.regions.filter((region) => !isCut(region))].flatMap(({ region, nodes }) =>
    nodes
      .filter((node) => !isReached(node))
      .map(({ node }) => ({
        kind: "missing_node",
        text: `nothing arrives from ${region}/${node}. A removed node is forgotten after 20 min`,
      })),
  );
  const sorted = [...problems, ...missing].sort((a, b) => kinds.indexOf(a.kind) - kinds.indexOf(b.kind));
  return sorted.map(({ kind, text }) => {
    const known = PROBLEMS[kind] ?? { state: "warn", title: "This node has a problem", effect: "See below" };
    const colon = known.action ? -1 : text.lastIndexOf(": ");
    const parts =
      colon < 0
        ? { action: known.action ?? "see the log", text }
        : { action: text.slice(colon + 2), text: text.slice(0, colon) };
    const problem = { kind, ...known, ...parts };
    if (kind === "webhooks") return { ...problem, heading: known.title, title: sentence(parts.text), text: undefined };
    if (kind !== "silent_region" || !cut.length) return problem;
    const who = cut.length > 3 ? `${cut.length} regions` : list(cut);
    const heading = `${cut.length > 3 ? "" : cut.length > 1 ? "Regions " : "Region "}${who} ${cut.length > 1 ? "are" : "is"} cut off from ${cluster.region}`;
    return { ...problem, heading, title: parts.text.replace(/^./, (first) => first.toUpperCase()), text: undefined };
  });
}

function verdict(status, problems, failure) {
  if (failure) {
    const age = status && ` The figures below are ${duration(performance.now() - history.at(-1).at)} old.`;
    return {
      state: "bad",
      title: "The console has lost its node",
      text: [sentence(failure.message), " This page keeps trying.", age],
    };
  }
  if (!status) return { state: "wait", title: "Reading the node…", text: "" };
  if (problems.length) {
    const [{ state, heading, title, effect, kind }] = problems;
    const more = problems.filter((problem) => problem.kind !== kind).length;
    return {
      state,
      title: heading ?? title,
      text: [sentence(effect), more > 0 && ` See ${count(more, "more problem")} below.`],
    };
  }
  const { node, regions } = status.cluster;
  const text = regions.length
    ? `Node ${node} decides with its store, and receives the counts of ${regions.length > 3 ? "all other regions" : list(regions.map((other) => other.region))}.`
    : `Node ${node} decides with its store.`;
  return { state: "ok", title: "All is well", text };
}

function facts({ cluster }) {
  const now = rate((sample) => sample.requests);
  const nodes = [...cluster.nodes, ...cluster.regions.flatMap((region) => region.nodes)];
  const connected = nodes.filter(isReached);
  const same = connected.filter((node) => node.policy_hash === cluster.policy_hash);
  const fact = (name, value, rest) => html("div", html("dt", name), html("dd", html("b", value), ` ${rest}`));
  return [
    fact("Allowed by this node", now ? number(now.allowed) : "–", "a second"),
    fact(
      "Refused by this node",
      now ? number(now.refused) : "–",
      now?.refused ? `a second, ${percent(now.refused, now.allowed + now.refused)}` : "a second",
    ),
    fact("Nodes connected", number(connected.length + 1), `of ${nodes.length + 1}`),
    fact("With the same policies", number(same.length + 1), `of ${connected.length + 1}`),
  ];
}

function health({ cluster }, problems) {
  const checks = [
    ["The store answers", "store", "starting"],
    cluster.regions.length > 0 && ["Counts arrive from all regions", "silent_region", "quarantine", "duplicate_name"],
    cluster.regions.length + cluster.nodes.length > 0 && [
      "No node differs in policies or secret",
      "policy_drift",
      "mismatch",
    ],
    ["No limit refuses as a precaution", "limits_closed", "store", "starting"],
    ["No file was rejected", "rejected_file"],
  ];
  const passed = checks.filter((check) => check && !problems.some(({ kind }) => check.includes(kind)));
  const row = ({ state, title, action, text }) =>
    html(
      "li",
      sign(state),
      html(`h3.${state}`, title),
      html("p", html("b", sentence(action)), text && [" ", sentence(text)]),
    );
  const more = problems.length - PROBLEM_ROWS_MAX;
  return [
    html("header", html("h2", problems.length ? "Needs attention" : "Nothing needs attention")),
    problems.length > 0 &&
      html(
        "ul.signs.problems",
        problems.slice(0, PROBLEM_ROWS_MAX).map(row),
        more > 0 && html("li", html("p", `And ${more} more.`)),
      ),
    html(
      "ul.signs.passed",
      passed.map(([text]) => html("li", sign("ok"), html("p", text))),
    ),
  ];
}

function traffic({ policies, policies_left_out }) {
  if (!policies.length) return html("p.empty", "No policy is in force, so the node admits every request.");
  // The first drawing has no table to measure, and no rates to draw.
  const width = Math.max(40, byId("policies").querySelector("th:nth-child(2)")?.clientWidth ?? 0);
  const row = ({ name, shadow }) => {
    const pick = (sample) => sample.policies.get(name)?.requests;
    const now = rate(pick);
    return html(
      "tr",
      html("td", html("b", name), shadow && html("div.small", "shadow mode")),
      html("td", chart(pick, width)),
      html("td.number", now ? number(now.allowed) : "–"),
      html(
        "td.number",
        now ? number(now.refused) : "–",
        now?.refused > 0 && html("div.small", percent(now.refused, now.allowed + now.refused)),
      ),
    );
  };
  // The node sends the busiest first. Rows by name do not jump.
  const shown = policies.slice(0, POLICY_ROWS_MAX).sort((a, b) => a.name.localeCompare(b.name));
  const more = policies.length - shown.length + policies_left_out;
  const head = html(
    "tr",
    html("th", "Policy"),
    html("th", `Last ${number(Math.round(chartSpan() / 1000))} s`),
    html("th.number", key("allowed"), "Allowed"),
    html("th.number", key("refused"), "Refused"),
  );
  return [
    html("table.traffic", html("thead", head), html("tbody", shown.map(row))),
    html(
      "p.small.note",
      `Requests a second, as means over ${RATE_MS / 1000} s. Refused counts all limits of the policy. Each chart has its own scale.`,
      more > 0 && ` ${number(more)} more with fewer requests are not shown.`,
    ),
  ];
}

/** The time that the charts span. The first sample has no rate. */
const chartSpan = () => Math.max(CHART_MIN_MS, history.at(-1).at - (history[1] ?? history[0]).at);

/** Refused requests on top of allowed ones, from 0. */
function chart(pick, width) {
  const [height, now] = [36, history.at(-1).at];
  const points = history
    .map((sample) => ({ at: sample.at, ...rate(pick, sample) }))
    .filter((point) => "allowed" in point);
  const top = Math.max(1, ...points.map((point) => point.allowed + point.refused));
  const line = (value) =>
    points.map(
      (point) =>
        `${(width * (1 - (now - point.at) / chartSpan())).toFixed(1)} ${(height * (1 - value(point) / top)).toFixed(1)}`,
    );
  const [ground, allowed, all] = [
    line(() => 0),
    line((point) => point.allowed),
    line((point) => point.allowed + point.refused),
  ];
  const area = (colour, upper, lower) =>
    svg("path", { class: colour, d: `M${[...upper, ...lower.toReversed()].join("L")}z` });
  return svg(
    "svg",
    { width, height, "aria-hidden": true },
    svg("line", { class: "axis", x2: width, y1: height + 0.5, y2: height + 0.5 }),
    points.length > 1 && [
      area("allowed", allowed, ground),
      area("refused", all, allowed),
      svg("path", { class: "curve", d: `M${allowed.join("L")}` }),
    ],
  );
}

function nearlyUsedUp({ policies }) {
  const limits = policies.flatMap((policy) =>
    policy.limits.map(({ name }) => {
      const pick = (sample) => sample.policies.get(policy.name)?.limits.find((limit) => limit.name === name);
      return { ...growth(pick, NEAR_MS), policy, name };
    }),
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
            { colour: "refused", amount: exceeded },
            { colour: "near", amount: near },
          ],
          checks,
          8,
        ),
        html(
          "div.legend",
          exceeded > 0 && html("span", key("refused"), html("b", percent(exceeded, checks)), policy.shadow ? " would be refused" : " refused by this limit"),
          near > 0 && html("span", key("near"), html("b", percent(near, checks)), " allowed, but near it"),
        ),
      ),
    );
  const more = full.length - LIMIT_ROWS_MAX;
  return [
    html(
      "table.fullness",
      html("thead", html("tr", html("th", "Limit"), html("th", "Share of its requests"))),
      html("tbody", full.slice(0, LIMIT_ROWS_MAX).map(row)),
    ),
    html(
      "p.small.note",
      "Near: the caller had used 80 % or more. ",
      `These shares cover up to a minute, while those under "Requests by policy" cover ${RATE_MS / 1000} s.`,
      more > 0 && ` ${number(more)} more are not shown.`,
    ),
  ];
}
