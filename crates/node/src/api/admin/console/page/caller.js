// The caller page: quotas, usage, denial history and actions for a caller that is selected by ID or by attributes.

import { ask, operatorRequest, pollRequest, request } from "./api.js";
import { offerCredit } from "./credit.js";
import { byId, duration, html, link, list, sentence, shorten, show, showLead, sign } from "./dom.js";
import { denialSummary, historySection } from "./history.js";
import { isPartitioned } from "./map.js";
import { offerOverride, offerRemoval, overrideRows } from "./overrides.js";
import { subjectOf } from "./subject.js";
import { callerInUrl, evaluateAll, limitName, mergePolicies, nameOf, NEAR, ownerOf, policySection, usageText } from "./usage.js";

const REFRESH_MS = 3_000;
/** A lookup without the caller's key scans every stored name, so the next one waits this many times as long as it took. */
const SCAN_PAUSE_FACTOR = 20;
const MAX_SCAN_PAUSE_MS = 60_000;
const LOOKUP_TIMEOUT_MS = 30_000;
/** How long after a change the page refreshes every second, while other regions catch up. */
const PROPAGATION_MS = 2_000;
const MAX_UNMATCHED_ROWS = 8;

/** The latest response from `/v1/status`. */
let status;
/** The caller in view: its `query`, the node's `data` or an `error`, and when reads are due. */
let current;

function select(query, path) {
  current = query && { query, path, inUrl: query, policies: [], explanation: [], overrides: [], unchecked: [], dueAt: 0, lookupDueAt: 0, settledAt: 0 };
  show(byId("caller-outcome"));
  if (current) read(current, operatorRequest);
}

/** Discards what a change from another view may have made obsolete. */
function invalidate() {
  if (current) Object.assign(current, { dueAt: 0, lookupDueAt: 0 });
  show(byId("caller-outcome"));
}

addEventListener("hashchange", invalidate, { capture: true });

/** Reads the caller in view if that is due. `main.js` calls it every second. */
export function refreshCaller(newStatus) {
  status = newStatus;
  const path = callerInUrl();
  if (path !== current?.path) {
    const [policy, id] = path?.split("/") ?? [];
    select(path && { policy: decodeURIComponent(policy), id }, path);
  }

  drawFields();
  draw();
  if (current && !current.isReading && performance.now() >= current.dueAt) read(current, pollRequest);
}

async function read(caller, send) {
  const startedAt = performance.now();
  caller.isReading = true;
  try {
    if (startedAt >= caller.lookupDueAt || (await readOverrides(caller, send))) await lookUp(caller, send);
    else if (await refreshPrimary(caller)) await lookUp(caller, send);
    caller.policies = mergePolicies(caller.data, caller.explanation);
    caller.wasSeen ||= hasRecords(caller.policies);
    caller.error = undefined;
  } catch (error) {
    caller.error = error;
  }

  caller.isReading = false;
  // Do not retry a request that would only be rejected again.
  caller.dueAt = caller.error?.status === 400 ? Infinity : performance.now() + REFRESH_MS;
  if (startedAt < caller.settledAt) Object.assign(caller, { dueAt: 0, lookupDueAt: 0 });
  draw();
}

/** The entry that names the caller: the one in the URL, or else the first. */
const primaryOf = ({ data, inUrl }) => data.callers.find(({ id, policy }) => id === inUrl.id && policy === inUrl.policy) ?? data.callers[0];
const attributesOf = (caller) => caller.query.attributes ?? primaryOf(caller)?.labels ?? {};
const hasLabels = (policy) => status.listed.some((listed) => listed.policy === policy);
const hasKey = ({ query, explanation }, name) => query.attributes && explanation.some(({ policy, anonymous }) => policy === name && !anonymous);
const hasRecords = (policies) => policies.some(({ id, limits }) => id && limits.some(({ used, denied, local }) => used || denied || local?.banned_for_ms));

/** Describes the caller that has `limit`, or else the one that names the page. A policy may list several. */
function subjectIn(caller, limit) {
  const owner = caller.policies?.find(({ limits }) => limits.includes(limit));
  const entry = caller.data.callers.find(({ id, policy }) => id === owner?.id && policy === owner?.policy) ?? primaryOf(caller);
  // With its key, the page can show the overrides that select it.
  const onKey = (attributes) => (caller.query = { attributes });
  // A quota belongs to the customer, which the directory may have found by one of its keys.
  const given = caller.query.attributes && { ...(limit && caller.data.directory), ...caller.query.attributes };
  return { ...subjectOf(entry, given, caller.explanation), onKey };
}

async function lookUp(caller, send) {
  const startedAt = performance.now();
  const data = await send("v1/callers/usage", caller.query, LOOKUP_TIMEOUT_MS);
  try {
    caller.explanation = (await request("v1/caller", { attributes: attributesOf({ ...caller, data }) })).explanation;
  } catch (error) {
    data.warnings.push(`could not check which policies match: ${error.message}`);
  }

  Object.assign(caller, { data, policies: mergePolicies(data, caller.explanation) });
  const mayScan = !data.callers.length || data.callers.some(({ policy }) => !hasKey(caller, policy));
  const pause = Math.min(SCAN_PAUSE_FACTOR * (performance.now() - startedAt), MAX_SCAN_PAUSE_MS);
  caller.lookupDueAt = mayScan ? performance.now() + pause : 0;
  await readOverrides(caller, send);
}

/** Reads the caller's overrides, which needs no scan. Resolves to whether they or the policies have changed. */
async function readOverrides(caller, send) {
  const attributes = { ...caller.data.directory, ...subjectIn(caller).values };
  const { overrides, unchecked } = await send("v1/overrides/search", { attributes });
  const version = JSON.stringify([status.cluster.policy_hash, overrides]);
  const hasChanged = version !== caller.version;
  const named = overrides.map((entry) => ({ ...entry, value: entry.value ?? shorten(attributes[entry.attribute]) }));
  Object.assign(caller, { overrides: named, unchecked, version });
  return hasChanged;
}

/** Refreshes the policy in the URL, which needs no scan. Resolves to whether the node's verdict may have changed. */
async function refreshPrimary(caller) {
  if (!caller.query.id) return false;
  const [before, after] = [primaryOf(caller), await request(`v1/callers/${caller.path}`)];
  const outline = ({ labels, limits }) => JSON.stringify([labels, limits.map(({ quota, share }) => [quota, share >= 1])]);
  const hasChanged = outline(before) !== outline(after);
  const limits = after.limits.map((limit, index) => ({ days: before.limits[index]?.days, ...limit }));
  Object.assign(before, after, { limits });
  return hasChanged;
}

/** One field for each attribute that the policies read. Fields stay, so that a reload of policies loses no input. */
function drawFields() {
  const known = [...byId("fields").querySelectorAll("input")].map((input) => input.dataset.name);
  for (const name of status.attributes.filter((name) => !known.includes(name))) {
    const input = Object.assign(html("input"), { autocapitalize: "off" });
    input.dataset.name = name;
    byId("fields").append(html("label", name, input));
  }
}

byId("other").oninput = (event) => event.target.setCustomValidity("");
byId("find").onsubmit = (event) => {
  event.preventDefault();
  const others = byId("other")
    .value.split(/\s+/)
    .filter(Boolean)
    .map((pair) => pair.match(/^([^=]+)=(.*)$/)?.slice(1));
  if (others.includes(undefined)) {
    byId("other").setCustomValidity("Write name=value, with spaces between the pairs.");
    byId("other").reportValidity();
    return;
  }
  const fields = [...byId("fields").querySelectorAll("input")].map((input) => [input.dataset.name, input.value.trim()]);
  select({ attributes: Object.fromEntries([...fields.filter(([, value]) => value), ...others]) });
  draw();
};

byId("cost").oninput = () => draw();

/** Runs `action` on a click, shows the outcome that it resolves to, and reads the caller again. */
function onAction(id, action) {
  byId(id).onclick = async ({ target }) => {
    const caller = current;
    const outcome = await action(caller, target);
    if (!outcome || caller !== current) return;

    show(byId("caller-outcome"), outcome);
    Object.assign(caller, { dueAt: 0, lookupDueAt: 0, settledAt: performance.now() + PROPAGATION_MS });
    if (!caller.isReading) read(caller, pollRequest);
  };
}

onAction("grant", (caller) => {
  const regions = [status.cluster.region, ...status.cluster.regions.map(({ region }) => region)].sort();
  return offerCredit(displayName(caller), creditTargets(caller), regions);
});
onAction("block", (caller) => offerOverride("block", subjectIn(caller)));
onAction("change-quota", (caller) => {
  const limit = mostUsed(caller.policies)?.limit;
  return offerOverride("quota", subjectIn(caller, limit), limit);
});
onAction("reset", offerReset);
onAction("caller-overrides", async (caller, button) => {
  const entry = caller.overrides.find(({ id }) => id === button.value);
  const outcome = entry && (await offerRemoval(entry));
  // The focused button is about to disappear.
  if (outcome) byId("change-quota").focus();
  return outcome;
});

const displayName = (caller) => (primaryOf(caller) ? shorten(nameOf(primaryOf(caller))) : "This caller");

/** Selects a limit for a credit or a reset. A policy without `labels` stores no profile that an ID could refer to. */
function targetOf(caller, { policy, id }, { limit }) {
  const selector = id && hasLabels(policy) && !hasKey(caller, policy) ? { id } : { attributes: attributesOf(caller) };
  return { ...selector, policy, limit };
}

function creditTargets(caller) {
  const own = caller.policies.filter(({ id }) => id);
  return own.flatMap((usage) => {
    const isAmbiguous = own.some((other) => other !== usage && other.policy === usage.policy);
    const suffix = isAmbiguous ? ` (${usage.id.slice(0, 8)})` : "";
    return usage.limits
      .filter(({ algorithm, quota }) => algorithm === "fixed-window" && quota > 0)
      .map((limit) => ({ ...targetOf(caller, usage, limit), label: limitName(limit) + suffix, usage: limit }));
  });
}

function resettableLimits({ policies }) {
  const identified = policies.filter(({ anonymous }) => !anonymous);
  return identified.flatMap((policy) => policy.limits.filter(({ quota }) => quota > 0).map((limit) => ({ policy, limit })));
}

/** Whether usage exports include a limit. */
const isExported = ({ policy, limit }) => hasLabels(policy.policy) && !limit.shadow && limit.algorithm !== "concurrency";

async function offerReset(caller) {
  const { policies: own = [], kept = [], unbanned = [] } = await previewReset(caller);
  const cut = status.cluster.regions.filter(isPartitioned).map((region) => region.region);
  // Bans and exhausted limits are preselected, unless they are billed or other callers may share their counts.
  const choices = resettableLimits(caller).flatMap(({ policy, limit }) => {
    const isOwn = own.includes(policy.policy);
    const isThis = (other) => other.policy === policy.policy && other.limit === limit.limit;
    const choice = (checked, isBan) => ({ policy, limit, isOwn, isBan, box: Object.assign(html("input"), { type: "checkbox", checked }) });
    const usage = choice(isOwn && limit.remaining === 0 && !kept.some(isThis), false);
    return unbanned.some(isThis) ? [choice(true, true), usage] : [usage];
  });

  show(byId("confirm-title"), `Reset ${displayName(caller)}?`);
  const ticked = () => choices.filter(({ box }) => box.checked);
  const billing = html("p", html("b.warn", "This erases billable usage."), " It will be missing from usage exports. To keep it, grant a credit or raise the quota instead.");
  byId("confirm").onchange = () => {
    byId("confirm").querySelector(".main").disabled = !ticked().length;
    billing.hidden = !ticked().some((choice) => !choice.isBan && isExported(choice));
  };
  byId("confirm").onchange();
  // Avoid `show`, which would reuse the checkboxes of an earlier dialog.
  byId("confirm-text").replaceChildren(
    html(
      "div",
      html("p", "This sets the usage of the selected limits back to 0, in every region:"),
      html("ul.rows", choices.map(resetRow)),
      billing,
      cut.length > 0 && html("p", `Usage in ${list(cut)} is reset only when the connection is back. Regional limits and buckets there need another reset then.`),
      html("p", "The limits themselves do not change. You cannot undo this."),
    ),
  );
  if (!(await ask(byId("confirm")))) return;
  const freed = [];
  let failure;
  try {
    for (const { policy, limit, isBan } of ticked()) {
      await operatorRequest("v1/reset", { ...targetOf(caller, policy, limit), keep_billed: isBan });
      freed.push(isBan ? `the ban of ${limitName(limit)}` : limitName(limit));
    }
  } catch (error) {
    failure = sentence(error.message);
  }
  return [
    freed.length > 0 && [html("b.ok", "Reset"), ` ${list(freed)}.`],
    failure !== undefined && [html("b.bad", freed.length ? " The remaining limits were not reset. " : "Reset failed. "), failure],
  ];
}

/** The policies that count only this caller, and their billed limits, as the node judges it. Empty if it cannot tell. */
async function previewReset({ query }) {
  try {
    return await request("v1/reset", { ...query, dry_run: true });
  } catch {
    return {};
  }
}

/** Renders one limit in the reset dialog. */
function resetRow({ policy, limit, isOwn, isBan, box }) {
  const sharing = [ownerOf(policy), !isOwn && [" · ", html("b.warn", "may affect other callers")]];
  const text = html("span", html("b", limitName(limit)), " ", html("span", isBan ? "only lift any ban, and keep the billed usage" : usageText(limit)), html("span.small", sharing));
  return html("li", html("label.choice", box, text));
}

function draw() {
  const { data, error, policies, path } = current ?? {};
  showLead(byId("caller-verdict"), lead());
  byId("find").hidden = Boolean(path);
  byId("back").hidden = !path;
  byId("caller-actions").hidden = !data || Boolean(error);
  byId("caller-data").hidden = !data;
  byId("caller-data").classList.toggle("outdated", Boolean(error));
  if (!data) return;

  byId("caller-data").classList.toggle("unsure", isTierUnknown());
  byId("grant").hidden = !creditTargets(current).length;
  byId("reset").hidden = !resettableLimits(current).length;
  const isSlow = current.lookupDueAt - performance.now() > 3 * REFRESH_MS && policies.length > (path ? 1 : 0);
  const refreshNote = isSlow && html("p.small", "Usage under policies that were found by name can be up to a minute old.");
  show(byId("limits"), directorySection(data.directory), policies.map((policy) => policySection(policy, status.cluster)), refreshNote);

  const others = current.explanation.filter(({ policy }) => !policies.some((shown) => shown.policy === policy));
  show(byId("unmatched"), !path && unmatchedPolicies(others));
  byId("caller-overrides").hidden = !current.overrides.length;
  show(byId("caller-overrides"), html("header", html("h2", "Overrides")), overrideRows(current.overrides));
  show(byId("denials"), historySection(policies, status));
  drawTry(policies);
}

/** Shows what the customer directory added to the attributes of the lookup. */
function directorySection(added) {
  if (!added) return false;
  const pairs = Object.entries(added).map(([name, value]) => `${name}=${value}`);
  return html("section", html("header", html("h2", "From the customer directory")), html("p", pairs.join(", ") || "Its row has no values."));
}

function lead() {
  if (!current) {
    const text = ["Enter the attributes that you know, or ", link("#overview", "search by name"), "."];
    return { title: "Look up a caller", text };
  }

  const { data, error, policies } = current;
  if (error) return { state: "warn", title: "Lookup failed", text: sentence(error.message) };
  if (!data) return { state: "wait", title: "Loading the caller…", text: "" };
  if (!policies.length && !data.blocked_by) return { state: "warn", title: "No policy applies", text: "Requests with these attributes are not limited. Is an attribute missing?" };

  const missing = [...new Set(data.callers.flatMap((caller) => caller.missing_regions))];
  const warnings = [...data.warnings];
  if (missing.length) warnings.push(`no response from ${list(missing)}, so usage and denials may be higher`);

  const denials = denialSummary(policies);
  const { state, name = displayName(current), title, text } = verdict(policies, denials);
  return {
    state: state === "ok" && warnings.length ? "warn" : state,
    title: `${name} ${title}`,
    text: [text, denials?.text, state !== "bad" && blindSpot(), warnings.map((warning) => [" ", html("b.warn", sentence(warning))])],
  };
}

/** Says which overrides the page cannot check, because it lacks the value that they select. */
function blindSpot() {
  const { attribute, isMissing } = subjectIn(current);
  const names = list(current.unchecked.map((name) => `\`${name}\``));
  const advice = [" To check, enter it in ", link("#caller", "Lookup"), "."];
  if (current.unchecked.length) return [" ", sentence(`there are blocks by ${names}, which may deny its checks depending on the value`), advice];
  return isMissing && [" ", sentence(`its \`${attribute}\` is not stored in full, so an override on that value may not be shown`), advice];
}

/** Whether a lookup by attributes had to assume the default tier. */
function isTierUnknown() {
  const { query, policies, data } = current;
  if (!query.attributes || data.directory || !status.attributes.includes("tier")) return false;
  return !query.attributes.tier && !policies.some(({ labels }) => labels?.tier);
}

/** The evaluation of the enforced limit that is closest to its quota. */
function mostUsed(policies) {
  const enforced = evaluateAll(policies, 1, status.problems).all.filter(({ limit }) => !limit.shadow && limit.quota > 0);
  return enforced.sort((a, b) => b.limit.share - a.limit.share)[0];
}

/** Returns the caller's most severe status. */
function verdict(policies, denials) {
  const { denial } = evaluateAll(policies, 1, status.problems);
  if (current.data.blocked_by || denial?.limit.quota === 0) {
    const source = current.data.blocked_by ?? denial.limit.quota_source ?? "policy file";
    const text = source.startsWith("run-time")
      ? [`Blocked by a ${source}. See `, link("#overrides", "all overrides"), "."]
      : [html("b", limitName(denial.limit)), ` has a quota of 0 (${source}).`];
    // One blocked API key must not make its whole customer look blocked.
    const blocked = current.query.attributes?.[source.match(/^run-time override on (\S+)/)?.[1]];
    return { state: "bad", name: blocked && shorten(blocked), title: "is blocked", text };
  }

  const closest = denial ?? mostUsed(policies);
  const text = [
    closest ? [html("b", limitName(closest.limit)), ` ${closest.description}.`] : "None of these limits can deny it.",
    denial?.when && ` The next request will be allowed ${denial.when} ${duration(denial.wait)}.`,
    isTierUnknown() && " This assumes requests without a tier.",
  ];
  if (denials && !denial) return { state: "warn", title: `had ${denials.amount} in the last day`, text: ["It is within its limits now. ", text] };
  if (isTierUnknown()) return { state: "warn", title: `may be ${denial ? "denied" : "allowed"}: attributes are missing`, text };
  if (denial) return { state: "bad", title: "is denied", text };
  if (closest?.limit.local?.overage && closest.limit.share > 1) return { state: "warn", title: "is in overage", text };
  if (closest?.limit.share >= NEAR) return { state: "warn", title: "is near its quota", text };
  if (!current.wasSeen && !current.path && policies.some(({ id }) => id)) {
    return { state: "warn", title: "has no recorded usage", text: ["It was not seen in the current windows, so check the spelling. ", text] };
  }
  return { state: "ok", title: current.unchecked.length ? "is within its limits" : "is allowed", text };
}

function drawTry(policies) {
  const text = byId("cost").value.replace(/[\s,_]/g, "");
  if (!/^\d{1,15}$/.test(text)) {
    show(byId("try-verdict"), "Enter a whole number.");
    show(byId("try-limits"));
    return;
  }
  const { all, denial } = evaluateAll(policies, Number(text), status.problems);
  const { blocked_by: block } = current.data;
  const wait = denial?.when
    ? ` It will be allowed ${denial.when} ${duration(denial.wait)}.`
    : denial?.wait === Infinity && " Waiting does not help.";
  const reason = block ? ` Blocked by a ${block}.` : wait;
  show(byId("try-verdict"), block || denial ? [html("b.bad", "Would be denied."), reason] : html("b.ok", "Would be allowed."));
  const row = ({ limit, isAllowed, description }) =>
    html(
      "li",
      sign(isAllowed ? "ok" : limit.shadow ? "warn" : "bad"),
      html("p", html("b", limitName(limit)), ` ${description}`, limit.shadow && ", in shadow mode"),
    );
  show(byId("try-limits"), all.map(row));
}

function unmatchedPolicies(explanation) {
  const unmatched = explanation.filter((policy) => policy.failed.length);
  if (!unmatched.length) return undefined;
  const condition = ({ attribute, negated, patterns }, place) => [
    place > 0 && " and ",
    html("code", attribute),
    negated ? " other than " : " like ",
    patterns.map((pattern, place) => [place > 0 && " or ", html("code", pattern)]),
  ];
  const row = ({ policy, failed }) => html("li", html("b", policy), " needs ", failed.map(condition));
  return [
    html("header", html("h2", "Policies that do not apply")),
    html("ul.rows", unmatched.slice(0, MAX_UNMATCHED_ROWS).map(row)),
    unmatched.length > MAX_UNMATCHED_ROWS &&
      html("p.small.note", html("code", "tidegate policy explain"), " lists the others."),
  ];
}
