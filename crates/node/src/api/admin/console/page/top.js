// Top callers across regions by denials, quota share and usage, plus bans and search.

import { getToken, request, takeToken } from "./api.js";
import { bar, byId, count, duration, html, link, list, number, sentence, show } from "./dom.js";
import { asLabel } from "./subject.js";
import { callerUrl, colourOf, fullest, limitName, nameOf, shareText, tierOf } from "./usage.js";
import { denialsOf } from "./traffic.js";

/** The pause between two refreshes. Each query costs every region's store some 100 reads. */
const PAUSE_MS = 5_000;
/** The most limits whose denials one refresh reads. */
const MAX_DENIAL_QUERIES = 4;
const MAX_ROWS = 7;
/** The node searches twice, for up to 15 s each. */
const SEARCH_TIMEOUT_MS = 32_000;

/** The latest response from `/v1/status`. */
let status;
/** By path: the `data` of `/v1/top` or an `error`, and the time `at` which it arrived. */
const results = new Map();
/** Set if the node shows no callers to this page: its `error`, and the `token` that was sent. */
let denial;
let [isReading, dueAt] = [false, 0];
/** The name of the limit that the operator has chosen. */
let choice;

const pathOf = ({ policy, limit }, by) => `v1/top?${new URLSearchParams({ policy, limit, by, count: MAX_ROWS })}`;
const resultOf = (limit, by) => results.get(pathOf(limit, by));

/** The limit shown in the share and usage lists. By default, it is the enforced one with the longest window. */
function chosenLimit() {
  const [longest] = status.listed.toSorted((a, b) => a.shadow - b.shadow || b.window_ms - a.window_ms);
  return status.listed.find((limit) => limitName(limit) === choice) ?? longest;
}

/** The limits whose denials are read next. Half are those with the most recent denials; the rest rotate. */
function denyingLimits() {
  const all = status.listed.map((limit) => ({ ...limit, ...denialsOf(limit), at: resultOf(limit, "denied")?.at ?? 0 }));
  all.sort((a, b) => b.recent - a.recent || b.total - a.total);
  const first = all.slice(0, MAX_DENIAL_QUERIES / 2).filter((limit) => limit.recent > 0);
  return [...first, ...all.slice(first.length).sort((a, b) => a.at - b.at)].slice(0, MAX_DENIAL_QUERIES);
}

/** The limits with `ban` that are read next. They take turns. */
function banningLimits() {
  const readAt = (limit) => resultOf(limit, "banned")?.at ?? 0;
  return status.listed.filter((limit) => limit.has_ban).sort((a, b) => readAt(a) - readAt(b)).slice(0, MAX_DENIAL_QUERIES);
}

/** Reads the lists if they are due, one after the other. `main.js` calls it every second. */
export async function refreshTop(newStatus) {
  status = newStatus;
  // After a 401 or 403, wait until the operator enters another token.
  if (isReading || performance.now() < dueAt || !status.listed.length || denial?.token === getToken()) return;
  [isReading, dueAt] = [true, Infinity];
  const paths = ["share", "used"].map((by) => pathOf(chosenLimit(), by));
  const [first, ...others] = denyingLimits().map((limit) => pathOf(limit, "denied"));
  const bans = banningLimits().map((limit) => pathOf(limit, "banned"));
  for (const path of [first, ...paths, ...bans, ...others]) {
    await read(path);
    drawTop(status);
    if (denial || document.hidden || dueAt === 0) break;
  }
  isReading = false;
  dueAt = denial || dueAt === 0 ? 0 : performance.now() + PAUSE_MS;
}

async function read(path) {
  const token = getToken();
  try {
    results.set(path, { data: await request(path), at: performance.now() });
    denial = undefined;
  } catch (error) {
    denial = [401, 403].includes(error.status) ? { error, token } : undefined;
    if (!denial) results.set(path, { error, at: performance.now() });
  }
}

byId("top-limit").onchange = (event) => {
  [choice, dueAt] = [event.target.value, 0];
  drawTop(status);
  refreshTop(status);
};

byId("top-sign-in").onsubmit = (event) => {
  event.preventDefault();
  takeToken(byId("top-token"));
  refreshTop(status);
};

/** Draws the lists, or the reason why there are none. */
export function drawTop(newStatus) {
  status = newStatus;
  const description = notice();
  show(byId("top-notice"), description);
  byId("top-notice").hidden = !description;
  byId("top-sign-in").hidden = !status.listed.length || denial?.error.status !== 401;
  byId("top-data").hidden = Boolean(description);
  if (description) return;
  const limit = chosenLimit();
  show(byId("top-limit"), status.listed.map((one) => html("option", limitName(one))));
  if (byId("top-limit").value !== limitName(limit)) byId("top-limit").value = limitName(limit);
  show(byId("top-denied"), byDenials());
  show(byId("top-share"), byShare(limit));
  show(byId("top-used"), byUse(limit));
  byId("top-banned").hidden = !status.listed.some((one) => one.has_ban);
  show(byId("top-banned"), byBans());
}

function notice() {
  if (!status.listed.length) {
    return [
      html("b", "To list who is denied, who is near the quota and who uses most,"),
      sentence(' add `labels` to a policy. It lists the attributes that name a caller, such as `labels = ["customer", "tier"]`'),
    ];
  }
  if (!denial) return !results.size && "Loading the callers…";
  if (denial.error.status === 403) return [html("b", "Only operators can list callers. "), sentence(denial.error.message)];
  return [
    denial.token ? html("b.bad", "The node rejected this token.") : html("b", "Enter a token to list and find callers."),
    sentence(" Find it in the file set by `listen.admin_token_file` or `listen.read_token_file`. This page keeps it until you reload"),
  ];
}

function byDenials() {
  const all = status.listed.map((limit) => ({ limit, ...resultOf(limit, "denied") }));
  const read = all.filter(({ at }) => at);
  const callers = read.flatMap(({ limit, data }) => data?.callers.map((caller, place) => ({ caller, limit, place })) ?? []);
  const byCount = (a, b) => b.caller.denied - a.caller.denied;
  // Interleave the limits, so that a flood under one cannot hide the others.
  const shown = callers.sort((a, b) => a.place - b.place || byCount(a, b)).slice(0, MAX_ROWS);
  const row = ({ caller, limit }) => {
    const regions = Object.keys(caller.regions).filter((region) => caller.regions[region].denied > 0);
    const where = regions.length > 3 ? `in ${regions.length} regions` : `in ${regions.join(", ")}`;
    const note = html("span.small", limitName(limit), limit.shadow && ", shadow mode");
    return callerRow(limit.policy, caller, html("b", number(caller.denied)), note, html("span.small", where));
  };
  const unread = all.length - read.length;
  return [
    html("header", html("h2", "Denied"), html("span.small", "requests, last day")),
    callerList(read, shown.sort(byCount).map(row), "No named caller was denied."),
    unread > 0 && read.length > 0 && html("p.small.note", `Loading ${count(unread, "more limit")}…`),
  ];
}

function byBans() {
  const read = status.listed.map((limit) => ({ limit, ...resultOf(limit, "banned") })).filter(({ at }) => at);
  const rows = read.flatMap(({ limit, data }) =>
    (data?.callers ?? []).map((caller) =>
      callerRow(limit.policy, caller, html("b", duration(caller.reset_after_ms)), html("span.small", limitName(limit), limit.shadow && ", shadow mode")),
    ),
  );
  return [
    html("header", html("h2", "Banned"), html("span.small", "time left")),
    callerList(read, rows, "No named caller is banned."),
    read.some(({ data }) => data?.callers.length === MAX_ROWS) && html("p.small.note", "List more:", html("code.command", "tidegate top --by banned --count 100")),
  ];
}

function byShare(limit) {
  const result = resultOf(limit, "share");
  const row = (caller) => {
    const meter = html("span.meter", bar([{ colour: colourOf(caller), amount: Math.min(1, caller.share) }], 1, 4));
    const amounts = html("span.small", `${number(fullest(caller))} of ${number(caller.quota)}`);
    return callerRow(limit.policy, caller, html("b", shareText(caller)), meter, amounts);
  };
  return [
    html("header", html("h2", "Nearest to the quota"), html("span.small", limit.limit)),
    callerList(result ? [result] : [], result?.data?.callers.map(row) ?? [], "No caller has used any of its quota."),
  ];
}

function byUse(limit) {
  const result = resultOf(limit, "used");
  const row = (caller) => {
    const regions = Object.keys(caller.regions).filter((region) => caller.regions[region].used > 0);
    const each = caller.quota && fullest(caller) < caller.used ? " in each region" : "";
    const quota = caller.quota === null ? "unlimited" : `of ${number(caller.quota)}${each}`;
    const where = html("span.small", regions.length > 0 && `in ${regions.join(", ")}`);
    return callerRow(limit.policy, caller, html("b", number(caller.used)), where, html("span.small", quota));
  };
  const command = ["tidegate export", `--policy ${limit.policy}`, `--limit ${limit.limit}`, "--out usage.csv"];
  const hint = html("code.command", command.map((part, place) => [place > 0 && " ", html("span", part)]));
  return [
    html("header", html("h2", "Most used"), html("span.small", limit.limit)),
    callerList(result ? [result] : [], result?.data?.callers.map(row) ?? [], "No caller has used this limit."),
    limit.algorithm !== "concurrency" && html("p.small.note", "Export the usage of all callers:", hint),
  ];
}

/** A link to a caller. The `cells` fill two columns after its name. */
function callerRow(policy, caller, ...cells) {
  const mayHaveNamesakes = status.listed.some((limit) => limit.policy === policy && limit.has_hidden_key);
  const details = [tierOf(caller), mayHaveNamesakes && `ID ${caller.id.slice(0, 8)}`].filter(Boolean).join(" · ");
  const name = html("span", html("bdi", nameOf(caller)), details && html("span.small", details));
  return html("li", link(callerUrl(policy, caller.id), name, cells));
}

/** The rows that come from these results, and what they lack. */
function callerList(from, rows, emptyText) {
  if (!from.length) return html("p.empty", "Loading…");
  const error = from.find((result) => result.error)?.error;
  const missing = [...new Set(from.flatMap(({ data }) => data?.missing_regions ?? []))];
  const isEstimate = !missing.length && from.some(({ data }) => data?.estimate);
  return [
    rows.length ? html("ul.callers", rows) : !error && html("p.empty", emptyText),
    error && html("p.small.note", html("b.warn", "A query failed. "), sentence(error.message)),
    missingNote(missing),
    isEstimate && html("p.small.note", "An estimate: a caller may be missing."),
  ];
}

const missingNote = (regions) =>
  regions.length > 0 && html("p.small.note", html("b.warn", `No response from ${list(regions)}.`), " Callers there may be missing.");

byId("name").oninput = () => show(byId("found"));
byId("search").onsubmit = async (event) => {
  event.preventDefault();
  const [name, button] = [asLabel(byId("name").value.trim()), event.target.querySelector("button")];
  if (!name) return;
  // A disabled button also stops the Enter key, so searches do not overlap.
  button.disabled = true;
  show(byId("found"), html("p.small", "Searching…"));
  try {
    const found = await request("v1/callers/search", { name }, SEARCH_TIMEOUT_MS);
    const isComplete = !found.more && !found.missing_regions.length;
    const opens = found.callers.length === 1 && isComplete && !byId("overview-view").hidden;
    show(byId("found"), !opens && foundCallers(found));
    if (opens) location.hash = callerUrl(found.callers[0].policy, found.callers[0].id);
  } catch (error) {
    show(byId("found"), html("p", html("b.warn", "The search failed. "), sentence(error.message)));
  }
  button.disabled = false;
};

function foundCallers({ callers, more, missing_regions }) {
  const text = callers.length
    ? `Found ${count(callers.length, "caller")}.`
    : sentence("found no caller with this name. Only callers with counts under a policy with `labels` have names");
  return [
    html("p", text, more && " There may be more: enter more of the name."),
    html("ul.callers", callers.map((caller) => callerRow(caller.policy, caller, html("span.small", caller.policy)))),
    missingNote(missing_regions),
  ];
}
