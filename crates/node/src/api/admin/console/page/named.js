// The detail view for a listed caller: its usage in all regions against its own quotas.

import { operatorRequest, request } from "./api.js";
import { offerCredit } from "./credit.js";
import {
  bar,
  byId,
  count,
  duration,
  html,
  key,
  link,
  list,
  number,
  regionColour,
  sentence,
  shorten,
  show,
  showLead,
} from "./dom.js";

const PAUSE_MS = 5_000;
/** Finding the caller's other policies scans every stored name, so it is repeated less often. */
const RELATED_PAUSE_MS = 60_000;
const RELATED_TIMEOUT_MS = 30_000;
/** A caller is near its quota from this share on. */
const NEAR = 0.8;

/** The latest response from `/v1/status`. */
let status;
/** The caller in view: its `path`, the node's `data` or an `error`, and when the next read is due. */
let current;

export const callerUrl = (policy, id) => `#caller/${encodeURIComponent(policy)}/${id}`;
/** The policy and the id in the page's URL, as a path. */
export const callerInUrl = () => location.hash.match(/^#caller\/([^/?#\\]+\/[0-9a-f]+)$/)?.[1];

export const tierOf = ({ labels }) => labels?.tier;

/** The values of `labels` without the tier, or the start of the id. */
export function nameOf({ labels, id }) {
  const values = Object.entries(labels ?? {}).filter(([name, value]) => name !== "tier" && value);
  return values.map(([, value]) => value).join(", ") || `Unnamed ${id.slice(0, 8)}`;
}

/** The usage that counts against the quota. Under a regional limit, it is that of the busiest region. */
export const fullest = ({ used, share, quota }) => (share === null ? used : Math.min(used, Math.round(share * quota)));
/** Rounded down, so that only a limit that is used up has 100 %. */
export const shareText = ({ share }) => `${share < 0.01 ? "< 1" : number(Math.floor(100 * share + 1e-9))}\u00a0%`;
export const colourOf = ({ share }) => (share >= NEAR ? "denied" : "near");

/** Reads the caller in the URL if that is due. `main.js` calls it every second. */
export async function refreshNamed(newStatus) {
  status = newStatus;
  const isNew = current?.path !== callerInUrl();
  if (isNew) current = { path: callerInUrl(), dueAt: 0, relatedDueAt: 0 };
  if (isNew) show(byId("credit-outcome"));
  const caller = current;
  draw();
  if (performance.now() < caller.dueAt) return;
  caller.dueAt = Infinity;
  try {
    caller.data = await (isNew ? operatorRequest : request)(`v1/callers/${caller.path}`);
    caller.error = undefined;
  } catch (error) {
    caller.error = error;
  }
  caller.dueAt = performance.now() + PAUSE_MS;
  draw();
  if (!caller.error && caller.data.labels && performance.now() >= caller.relatedDueAt) readRelated(caller);
}

async function readRelated(caller) {
  const { policy, id } = caller.data;
  caller.relatedDueAt = performance.now() + RELATED_PAUSE_MS;
  try {
    const { callers, warnings } = await request("v1/callers/usage", { policy, id }, RELATED_TIMEOUT_MS);
    caller.related = callers.filter((other) => other.policy !== policy);
    caller.warnings = warnings;
  } catch (error) {
    caller.warnings = [`its other policies could not be read: ${error.message}`];
  }
  draw();
}

/** The caller's usage under each policy, starting with the one in the URL. */
const usages = () => (current.data ? [current.data, ...(current.related ?? [])] : []);
const limitsOf = ({ limits, shadow }) => limits.map((limit) => ({ ...limit, shadow }));

function creditTargets() {
  return usages().flatMap(({ policy, id, limits }, _, all) => {
    // A policy without `labels` stores no profile that an id could refer to.
    const selector = status.listed.some((listed) => listed.policy === policy) ? { id } : { attributes: current.data.labels };
    const suffix = all.some((other) => other.policy === policy && other.id !== id) ? ` (${id.slice(0, 8)})` : "";
    return limits
      .filter(({ algorithm, quota }) => algorithm === "fixed-window" && quota > 0)
      .map(({ limit }) => ({ ...selector, policy, limit, label: `${limit} of ${policy}${suffix}` }));
  });
}

byId("grant").onclick = async () => {
  const caller = current;
  const outcome = await offerCredit(shorten(nameOf(caller.data)), creditTargets());
  if (!outcome) return;

  // Other regions need a moment to receive the credit.
  Object.assign(caller, { dueAt: performance.now() + 1_000, relatedDueAt: 0 });
  if (caller === current) show(byId("credit-outcome"), outcome);
};

function draw() {
  const { data, error } = current;
  showLead(byId("named-verdict"), verdict(usages().flatMap(limitsOf)));
  byId("grant").hidden = Boolean(error) || !data?.labels || !creditTargets().length;
  byId("named-data").classList.toggle("outdated", Boolean(error));
  show(byId("named-data"), data && [html("div.stack", usages().map(limitsSection)), identitySection(data)]);
}

function verdict(limits) {
  const { data, error } = current;
  if (error) return { state: "warn", title: "Lookup failed", text: sentence(error.message) };
  if (!data) return { state: "wait", title: "Loading the caller…", text: "" };
  const { state, title, text } = judge(limits);
  const missing = data.missing_regions;
  const lacks = missing.length > 0 && [" ", html("b.warn", `No response from ${list(missing)}.`), " Its usage and denials may be higher."];
  const name = shorten(nameOf(data));
  return { state: lacks && state === "ok" ? "warn" : state, title: `${name} ${title}`, text: [text, lacks, current.warnings?.map((warning) => [" ", html("b.warn", sentence(warning))])] };
}

/** Returns the caller's most severe status. */
function judge(limits) {
  const enforced = limits.filter((limit) => !limit.shadow);
  const [full] = enforced.filter(({ share }) => share !== null).sort((a, b) => b.share - a.share);
  const [denying] = enforced.filter(({ denied }) => denied > 0).sort((a, b) => b.denied - a.denied);
  const blocking = enforced.find(({ quota }) => quota === 0);
  const about = ({ limit }, text) => ["Limit ", html("b", limit), text];
  if (blocking) return { state: "bad", title: "is blocked", text: about(blocking, " has a quota of 0 for it.") };
  if (full?.share >= 1) {
    return { state: "bad", title: "is denied", text: about(full, [" is used up.", full.denied > 0 && [" It has", denialsText(full)]]) };
  }
  if (denying) return { state: "warn", title: "was denied recently", text: about(denying, [" has", denialsText(denying)]) };
  if (!current.data.labels && limits.every(({ used }) => used === 0)) {
    return { state: "warn", title: "has no usage", text: "Its labels have expired, so its quotas are unknown." };
  }
  if (!full) return { state: "ok", title: "is allowed", text: "None of these limits can deny it." };
  const text = about(full, ` is closest to its quota, with ${number(full.quota - fullest(full))} of ${number(full.quota)} left.`);
  return full.share >= NEAR ? { state: "warn", title: "is near its quota", text } : { state: "ok", title: "is allowed", text };
}

function denialsText({ denied, regions }) {
  const denying = Object.entries(regions).filter(([, part]) => part.denied > 0);
  const where = denying.map(([region, part]) => `${denying.length > 1 ? `${number(part.denied)} ` : "all "}in ${region}`);
  return ` denied ${count(denied, "request")} in the last 10 to 15 min, ${list(where)}.`;
}

function limitsSection(usage) {
  const note = html("span.small", usage.shadow && "shadow mode, ", `${shorten(nameOf(usage))} · ${usage.id.slice(0, 8)}`);
  return html("section", html("header", html("h2", `Policy ${usage.policy}`), note), limitsOf(usage).map(limitRow));
}

function limitRow(limit) {
  const { used, quota, share, algorithm } = limit;
  const parts = Object.entries(limit.regions)
    .filter(([, part]) => part.used > 0)
    .map(([region, part]) => ({ region, colour: regionColour(status.cluster, region), amount: part.used }));
  const isBucket = algorithm?.endsWith("bucket") && quota !== null;
  // Under a regional limit, each region has the whole quota, and so its own bar.
  const isRegional = fullest(limit) < used;
  const bars = isRegional ? parts.map((part) => [part]) : [parts.length ? parts : [{ colour: "near", amount: used }]];
  const amounts = [
    html("b", number(fullest(limit))),
    quota === null ? ", unlimited" : ` of ${isBucket ? "a burst of " : ""}${number(quota)}`,
    isRegional && " in the busiest region",
    share >= 1 && [", ", html("b.bad", "used up")],
  ];
  const resets = `${algorithm === "fixed-window" ? "resets" : "back to 0"} in ${duration(limit.reset_after_ms)}`;
  return html(
    "div.limit",
    html("header", html("h3", limit.limit, html("span", algorithm?.replace("-", " "))), html("span", amounts)),
    quota > 0 && bars.map((pieces) => bar(pieces, Math.max(quota, fullest(limit)), isRegional ? 8 : 16)),
    html(
      "div.legend",
      parts.map(({ region, colour, amount }) => html("span", key(colour), `${region} `, html("b", number(amount)))),
      used > 0 && !parts.length && html("span", key("near"), "one level for all regions"),
      used > 0 && html("span.small", resets),
    ),
    limit.denied > 0 && html("p.small.note", html("b.warn", limit.shadow ? "It would have" : "It has", denialsText(limit))),
  );
}

function identitySection({ labels: attributes, id }) {
  const pair = ([name, value]) => html("div", html("dt", name), html("dd", html("bdi", value)));
  return html(
    "section",
    html("header", html("h2", "Caller"), html("span.small", "as of its last request")),
    html("dl.pairs", Object.entries(attributes ?? {}).map(pair), pair(["id", html("code", id)])),
    html("p.small.note", "Other policies are listed if they show or count by these attributes. They refresh every minute."),
    html("p.small.note", "To reset this caller or to try a request, ", link("#caller", "look it up by its attributes"), "."),
  );
}
