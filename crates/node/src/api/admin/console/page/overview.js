// The overview: cluster health, top callers, regions and traffic.

import { byId, count, duration, html, list, number, sentence, show, showLead, sign } from "./dom.js";
import { regionMap } from "./map.js";
import { releaseSection } from "./release.js";
import { drawTop } from "./top.js";
import { drawTraffic, trafficFacts } from "./traffic.js";
import { webhooksSection } from "./webhooks.js";

const MAX_PROBLEM_ROWS = 8;

const STATES = { critical: "bad", error: "warn", transient: "wait" };

// How each `kind` is presented. The order, the severity, the details and the action come from the node.
const PROBLEMS = {
  store: {
    title: "The store is failing",
    effect: "Policies fall back to `on_store_failure` until it recovers",
  },
  mismatch: { title: "Node settings do not match", effect: "Usage is miscounted until this is fixed" },
  duplicate_name: {
    title: "Two nodes have the same name",
    effect: "Other nodes do not receive the counts of one of them",
  },
  unreachable_region: {
    effect: "If it is still serving traffic, global `eventual` limits may be exceeded",
  },
  silent_region: {
    title: "Replication is interrupted",
    effect:
      "Each side keeps deciding, without the other's counts. Global limits that are `eventual` may be exceeded",
  },
  limits_closed: {
    title: "Strict limits are suspended",
    effect: "A node cannot determine its region's share, so it denies even callers within their quota",
  },
  quarantine: {
    title: "A node is in quarantine",
    effect: "Its counts are being ignored",
  },
  rejected_file: {
    title: "A file was rejected",
    effect: "The node keeps using the last valid one",
    isAboutFile: true,
  },
  customer_directory: {
    title: "The customer directory needs attention",
    effect: "Checks use the last good rows",
    isAboutFile: true,
  },
  certificate: {
    title: "A node's certificate has expired",
    effect: "Other nodes or clients cannot connect to it",
  },
  policy_source: {
    title: "The policy source needs attention",
    effect: "The last good policies remain active",
  },
  rolled_back: {
    title: "New policies were rolled back",
    effect: "The previous policies apply to all callers again",
  },
  webhooks: {
    title: "Webhooks need attention",
    effect: "Some deliveries are delayed or need manual action",
  },
  events: {
    title: "Events are not being delivered",
    effect: "Callers reach their `notify` thresholds without a warning",
  },
  policy_drift: {
    title: "Nodes have different policies",
    effect: "They may decide the same request differently",
  },
  unreachable_node: {
    title: "A node is unreachable",
    effect: "Other nodes in its region are still responding",
  },
  overload: {
    title: "Checks are being shed",
    effect: "The store is up, but some checks are decided without it",
  },
  store_memory: {
    title: "The store is short of memory",
    effect: "New callers may not be counted",
  },
  unreadable_data: {
    title: "Stored data is unreadable",
    effect: "It is left as it is, and operations that need it fail",
  },
  disk: {
    title: "A node cannot write to its disk",
    effect: "Checks still work, but a restart may lose usage",
  },
  orphaned_usage: {
    title: "Billed usage is orphaned",
    effect: "No export is final until the policies keep or discard it",
  },
  incident: {
    title: "Bills are not final",
    effect: "Usage may be lost, or a node is silent",
  },
  gossip_size: {
    title: "The cluster is outgrowing gossip",
    effect: "Nodes may stop learning about each other",
  },
  recovering: {
    title: "The store is recovering",
    effect: "Strict limits deny requests until lost counts are restored, for at most 25 s",
  },
  starting: {
    title: "A node is starting",
    effect: "It is not ready for checks yet",
  },
  stopping: {
    title: "A node is stopping",
    effect: "Clients should use another node",
  },
};

/** Draws the last `status`. After a `failure`, it is shown as outdated. */
export function drawOverview(status, fleet, failure) {
  const problems = fleet?.problems.map(describe) ?? [];
  showLead(byId("verdict"), verdict(status, fleet, problems, failure));
  byId("overview-data").hidden = !status;
  byId("overview-data").classList.toggle("outdated", Boolean(failure));
  if (!status) return;
  show(byId("facts"), facts(fleet));
  const others = status.cluster.regions.length;
  show(byId("map-note"), others ? `round trips from ${status.cluster.node}` : "there are no others");
  show(byId("map"), regionMap(status.cluster, byId("map").clientWidth));
  show(byId("health"), fleet && health(fleet, problems));
  drawTop(status);
  drawTraffic(status.cluster);
  byId("release").hidden = !status.release;
  show(byId("release"), status.release && releaseSection(status.release));
  byId("webhooks").hidden = !status.webhooks;
  show(byId("webhooks"), status.webhooks && webhooksSection(status.webhooks));
}

function describe(problem) {
  const { kind, region, severity } = problem;
  const known = PROBLEMS[kind] ?? { title: "A node has a problem", effect: "See below" };
  const title = kind === "unreachable_region" ? `Region ${region} is unreachable` : `${known.title} in ${region}`;
  return { ...problem, ...known, state: STATES[severity], title, summary: known.title };
}

/** Names every region that has the most severe kind of problem. */
function headline([first, ...others]) {
  const regions = new Set([first, ...others.filter(({ kind }) => kind === first.kind)].map(({ region }) => region));
  if (regions.size === 1) return first.title;
  return first.summary ? `${first.summary} in ${list(regions)}` : `Regions ${list(regions)} are unreachable`;
}

const nodesOf = (fleet) => fleet.regions.flatMap((region) => region.nodes);

function verdict(status, fleet, problems, failure) {
  if (failure) {
    const age = status && ` The figures below are ${duration(performance.now() - status.readAt)} old.`;
    return {
      state: "bad",
      title: "Lost connection to the node",
      text: [sentence(failure.message), " This page keeps trying.", age],
    };
  }
  if (!fleet) return { state: "wait", title: "Checking all regions…", text: "" };
  if (problems.length) {
    const [{ state, effect, action, kind, isAboutFile, text }] = problems;
    const more = problems.filter((problem) => problem.kind !== kind).length;
    return {
      state,
      title: headline(problems),
      text: [isAboutFile && [sentence(text), " "], sentence(effect), " ", html("b", sentence(action)), more > 0 && ` See ${count(more, "more problem")} below.`],
    };
  }
  if (fleet.warnings.length) {
    return { state: "warn", title: `Running, with ${count(fleet.warnings.length, "warning")}`, text: sentence(fleet.warnings[0]) };
  }
  const text = `No problems on ${count(nodesOf(fleet).length, "node")} in ${count(fleet.regions.length, "region")}.`;
  return { state: "ok", title: "All is well", text };
}

function facts(fleet) {
  const nodes = fleet ? nodesOf(fleet) : [];
  const healthy = nodes.filter((node) => node.healthy);
  const fact = ([name, value, unit]) => html("div", html("dt", name), html("dd", html("b", value), ` ${unit}`));
  return [...trafficFacts(), ["Nodes without a problem", fleet ? number(healthy.length) : "–", fleet ? `of ${nodes.length}` : ""]].map(fact);
}

function regionRow({ region, nodes }, problems) {
  const state = problems.find((problem) => problem.region === region)?.state ?? "ok";
  const names = nodes.map(({ node, reachable, healthy }) => (healthy ? node : `${node} (${reachable ? "degraded" : "unreachable"})`));
  return html("li", sign(state), html("p", html("b", region), `: ${names.join(", ") || "no nodes"}`));
}

function health({ regions, warnings }, problems) {
  const row = ({ state, title, action, text, nodes }) =>
    html(
      "li",
      sign(state),
      html(`h3.${state}`, title),
      html("p", html("b", sentence(action)), " ", sentence(text), nodes.length > 0 && ` Affects ${list(nodes)}.`),
    );
  const more = problems.length - MAX_PROBLEM_ROWS;
  return [
    html("header", html("h2", problems.length || warnings.length ? "Needs attention" : "Nothing needs attention")),
    problems.length > 0 &&
      html(
        "ul.signs.problems",
        problems.slice(0, MAX_PROBLEM_ROWS).map(row),
        more > 0 && html("li", html("p", `And ${more} more.`)),
      ),
    html(
      "ul.signs.passed",
      regions.map((region) => regionRow(region, problems)),
      warnings.map((text) => html("li", sign("warn"), html("p", sentence(text)))),
    ),
  ];
}
