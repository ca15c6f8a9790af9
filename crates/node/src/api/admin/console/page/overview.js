// The overview: whether all is well, the top callers, the regions and their traffic.

import { byId, count, duration, html, list, number, sentence, show, showLead, sign } from "./dom.js";
import { isCut, isReached, regionMap } from "./map.js";
import { releaseSection } from "./release.js";
import { drawTop } from "./top.js";
import { drawTraffic, trafficFacts } from "./traffic.js";
import { webhooksSection } from "./webhooks.js";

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
      "Each side keeps deciding, without the other's counts. Global limits that are `eventual` may be exceeded",
  },
  limits_closed: {
    state: "bad",
    title: "Strict limits are suspended",
    effect: "This node cannot determine its region's share, so it denies even callers within their quota",
    action: "correct the clock or the list of regions",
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
  events: {
    state: "warn",
    title: "Events are not delivered",
    effect: "Callers reach their `notify` thresholds without a warning",
    action: "check `[notify]` and its receiver",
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
  recovering: {
    state: "wait",
    title: "The store is recovering",
    effect: "Strict limits deny requests until lost counts are restored, for at most 25 s",
    action: "nothing to do",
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
  drawTop(status);
  drawTraffic(status.cluster);
  byId("release").hidden = !status.release;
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
    const age = status && ` The figures below are ${duration(performance.now() - status.readAt)} old.`;
    return {
      state: "bad",
      title: "The console has lost its node",
      text: [sentence(failure.message), " This page keeps trying.", age],
    };
  }
  if (!status) return { state: "wait", title: "Reading the node…", text: "" };
  if (problems.length) {
    const [{ state, heading, title, effect, action, kind }] = problems;
    const more = problems.filter((problem) => problem.kind !== kind).length;
    return {
      state,
      title: heading ?? title,
      text: [sentence(effect), " ", html("b", sentence(action)), more > 0 && ` See ${count(more, "more problem")} below.`],
    };
  }
  const { node, regions } = status.cluster;
  const text = regions.length
    ? `Node ${node} decides with its store, and receives the counts of ${regions.length > 3 ? "all other regions" : list(regions.map((other) => other.region))}.`
    : `Node ${node} decides with its store.`;
  return { state: "ok", title: "All is well", text };
}

function facts({ cluster }) {
  const nodes = [...cluster.nodes, ...cluster.regions.flatMap((region) => region.nodes)];
  const connected = nodes.filter(isReached);
  const differing = connected.filter((node) => node.policy_hash !== cluster.policy_hash).length;
  const rest = `of ${nodes.length + 1}${differing ? `, ${differing} with other policies` : ""}`;
  const fact = ([name, value, unit]) => html("div", html("dt", name), html("dd", html("b", value), ` ${unit}`));
  return [...trafficFacts(), ["Nodes connected", number(connected.length + 1), rest]].map(fact);
}

function health({ cluster, warnings = [] }, problems) {
  const checks = [
    ["The store answers", "store", "starting"],
    cluster.regions.length > 0 && ["Counts arrive from all regions", "silent_region", "quarantine", "duplicate_name"],
    cluster.regions.length + cluster.nodes.length > 0 && [
      "No node differs in policies or secret",
      "policy_drift",
      "mismatch",
    ],
    ["No limit refuses as a precaution", "limits_closed", "recovering", "store", "starting"],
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
      warnings.map((text) => html("li", sign("warn"), html("p", sentence(text)))),
    ),
  ];
}
