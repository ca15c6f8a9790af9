// Run-time overrides: the list, and the dialogs that set and remove them.

import { ask, operatorRequest, pollRequest } from "./api.js";
import { byId, count, duration, html, list, number, sentence, show, sign } from "./dom.js";
import { confirmKey, literal } from "./subject.js";
import { limitName } from "./usage.js";

const REFRESH_MS = 3_000;
/** The list is not paginated and can be megabytes long, so a long one is polled more slowly. */
const REFRESH_MS_PER_OVERRIDE = 1.5;
const MAX_ROWS = 100;

let overrides, missingRegions, failure;
/** When the next read is due. 0 means that the operator has asked for it. */
let dueAt = 0;
/** The IDs of the overrides whose hashed value is the `filter`, which only the node can tell. */
let byValue = { filter: "", ids: [] };

function invalidate() {
  dueAt = 0;
  show(byId("overrides-outcome"));
}

addEventListener("hashchange", invalidate, { capture: true });

/** Reads the overrides if that is due. `main.js` calls it every second. */
export async function refreshOverrides() {
  if (performance.now() < dueAt) return;
  const send = dueAt === 0 ? operatorRequest : pollRequest;
  dueAt = Infinity;

  try {
    ({ overrides, missing_regions: missingRegions } = await send("v1/overrides"));
    failure = undefined;
  } catch (error) {
    failure = error;
  }
  if (dueAt === Infinity) dueAt = performance.now() + Math.max(REFRESH_MS, (overrides?.length ?? 0) * REFRESH_MS_PER_OVERRIDE);
  await applyFilter();
}

const filterText = () => byId("overrides-filter").value.trim();

async function applyFilter() {
  const filter = filterText();
  draw();
  if (!filter || failure) return;

  const found = await pollRequest("v1/overrides/search", { value: filter }).catch((error) => ({ error, overrides: [] }));
  if (filter !== filterText()) return;
  byValue = { filter, ids: found.overrides.map(({ id }) => id), error: found.error };
  draw();
}

/** Removes case and accents. */
const fold = (text) => text.normalize("NFKD").replace(/\p{Mn}/gu, "").toLowerCase().toUpperCase();

const subjectOf = ({ attribute, value, hash }) => (value === null ? `${attribute} (hash ${hash.slice(0, 8)})` : `${attribute}=${value}`);

function effectOf({ policy, effect, warning, problem }) {
  if (effect === "block") return `${warning || problem ? "Meant to block" : "Blocked"} in ${policy ? `policy ${policy}` : "all policies"}`;
  if (effect.tier) return `Tier ${effect.tier} in policy ${policy}`;
  const { limit, quota } = effect.raise ?? effect.quota;
  const amount = quota === null ? "unlimited" : `${effect.raise ? "at least" : "exactly"} ${number(quota)}`;
  return `${limitName({ policy, limit })} set to ${amount}`;
}

/** Says which other override takes precedence: a larger raise, or else a newer one. `all` has the newest first. */
function coverOf(entry, all) {
  const target = ({ attribute, policy, effect }) => JSON.stringify([attribute, policy, Object.keys(effect), (effect.raise ?? effect.quota)?.limit]);
  const rivals = all.filter((other) => other.hash === entry.hash && !other.problem && target(other) === target(entry));
  if (!entry.effect.raise) return entry.effect !== "block" && entry !== rivals[0] && "Covered by a newer override until that ends";

  const size = ({ effect }) => effect.raise.quota ?? Infinity;
  return rivals.some((other) => size(other) > size(entry)) && "Covered by a larger raise while that lasts";
}

function activityOf({ matches, last_match }) {
  if (!matches) return "No matches since the nodes started";
  return `Denied ${count(matches, "check")}, most recently ${duration(Date.now() - Date.parse(last_match))} ago`;
}

const warningLine = (text) => html("span.warning", sign("warn"), html("b.warn", sentence(text)));

function draw() {
  if (failure) return show(byId("overrides"), html("p.empty", html("b.warn", "Could not load the overrides. "), sentence(failure.message)));
  if (!overrides) return;

  const filter = filterText();
  const found = byValue.filter === filter ? byValue : undefined;
  const hasText = (entry) => fold([subjectOf(entry), effectOf(entry), entry.note].join(" ")).includes(fold(filter));
  const matches = overrides.filter((entry) => !filter || found?.ids.includes(entry.id) || hasText(entry));
  const noMatch = found ? "No override matches. Keys and addresses are stored as hashes, so enter the whole value." : "Searching…";
  const empty = overrides.length ? noMatch : "There are no overrides.";
  show(
    byId("overrides"),
    missingRegions.length > 0 && html("p.outcome", warningLine(`no response from ${list(missingRegions)}, so matches there are not counted`)),
    found?.error && html("p.outcome", warningLine(`could not search hashed values: ${found.error.message}`)),
    matches.length ? overrideRows(matches.slice(0, MAX_ROWS), overrides) : html("p.empty", empty),
    matches.length > MAX_ROWS && html("p.small.note", `Showing the newest ${MAX_ROWS} of ${count(matches.length, "override")}.`),
  );
}

/** Lists `entries`, which are among `all`. Each has a button whose value is its ID. */
export const overrideRows = (entries, all = entries) => html("ul.rows", entries.map((entry) => row(entry, coverOf(entry, all))));

function row(entry, cover) {
  const { id, until, updated, note, problem, warning, matches } = entry;
  const expiry = until ? `expires in ${duration(Date.parse(until) - Date.now())}` : "never expires";
  const remove = html("button.quiet.change", "Remove…");
  remove.value = id;
  remove.ariaLabel = `Remove ${subjectOf(entry)}: ${effectOf(entry)}`;

  return html(
    "li",
    html("div", html("b", html("bdi", subjectOf(entry))), html("span.small", note)),
    html(
      "div",
      effectOf(entry),
      html("span.small", `Set ${new Date(updated).toUTCString()} · ${expiry}`),
      matches !== undefined && html("span.small", activityOf(entry)),
      problem ? html("span.small", html("b.warn", "Not applied. "), sentence(problem)) : cover && html("span.small", cover),
      warning && warningLine(warning),
    ),
    remove,
  );
}

function confirmation(title, { overrides: changed, missing_regions: missing, warnings }, describe = effectOf) {
  // An override with a warning may not have its effect, so none is claimed.
  const summary = warnings.length
    ? html("b", `${title} for ${subjectOf(changed[0])}, with ${count(warnings.length, "warning")}.`)
    : [html("b.ok", `${title}.`), changed.map((entry) => ` ${subjectOf(entry)}: ${describe(entry)}.`)];
  return [
    summary,
    missing.length > 0 && [html("b.warn", ` Could not reach ${list(missing)}.`), " The change applies there after it reconnects."],
    warnings.map(warningLine),
  ];
}

function report(outcome) {
  if (!outcome) return;
  invalidate();
  show(byId("overrides-outcome"), outcome);
  refreshOverrides();
}

byId("overrides-filter").oninput = applyFilter;
byId("overrides-set").onclick = async () => report(await offerOverride("quota"));
byId("overrides-block").onclick = async () => report(await offerOverride("block"));
byId("override-cancel").onclick = () => byId("override").close();

byId("overrides").onclick = async ({ target }) => {
  const entry = overrides?.find(({ id }) => id === target.value);
  const outcome = entry && (await offerRemoval(entry));
  report(outcome);
  // The focused button is about to disappear.
  if (outcome) byId("overrides-filter").focus();
};

/** Asks for confirmation, and removes an override. Resolves to a message, or to nothing if the operator cancels. */
export async function offerRemoval(entry) {
  show(byId("remove-text"), html("b", subjectOf(entry)), `: ${effectOf(entry)}.`);
  if (!(await ask(byId("remove")))) return undefined;

  const describe = ({ effect }) => `this ${effect === "block" ? "block" : effect.tier ? "tier" : "quota"} no longer applies`;
  try {
    return confirmation("Override removed", await operatorRequest("v1/overrides/remove", { id: entry.id }), describe);
  } catch (error) {
    return [html("b.bad", "Could not remove the override. "), sentence(error.message)];
  }
}

/** The changes that the active policies allow, by label. */
async function readChoices(isBlock) {
  const { policies } = await operatorRequest("v1/policies/in-force");
  const choices = new Map(isBlock ? [["All policies", { block: true }]] : []);
  for (const { name: policy, settings } of policies) {
    if (isBlock) {
      choices.set(`Policy ${policy}`, { policy, block: true });
      continue;
    }

    for (const [setting] of settings) {
      const [, kind, name] = setting.match(/^(limit|tier) "([^"]+)"/) ?? [];
      if (kind === "limit") choices.set(limitName({ policy, limit: name }), { policy, limit: name });
      if (kind === "tier") choices.set(`Tier ${name} in policy ${policy}`, { policy, tier: name });
    }
  }
  return choices;
}

/** Fills in the value that `subject` has for the chosen attribute, or says why there is none. */
function suggestValue(subject) {
  const name = byId("override-attribute").value.trim();
  const isKnown = Object.hasOwn(subject.values, name);
  byId("override-value").value = isKnown ? subject.values[name] : "";
  byId("override-value").dataset.suggested = byId("override-value").value;

  const isWholeKey = subject.key.length > 0 && subject.key.every((other) => other === name);
  const hint = isKnown
    ? `this affects every caller with this \`${name}\`, not only the one on this page`
    : `this caller's \`${subject.attribute}\` is not stored in full, so enter it. It is checked against the caller's ID`;
  show(byId("override-hint"), (subject.isMissing || (isKnown && !isWholeKey)) && sentence(hint));
}

/** The value to send. One that belongs to the `subject` is sent exactly as its checks send it. */
async function chosenValue(attribute, subject) {
  const { value: typed, dataset } = byId("override-value");
  if (subject?.isMissing && attribute === subject.attribute) {
    const value = await confirmKey(subject, typed);
    subject.onKey({ ...subject.values, [attribute]: value });
    return literal(attribute, value);
  }
  return subject && typed === dataset.suggested ? literal(attribute, subject.values[attribute]) : typed;
}

/**
 * Asks for an override of the `kind` "block" or "quota", and sets it. `subject` describes the caller in view, if any, and
 * `limit` is a suggested limit. Resolves to a message about the outcome, or to nothing if the operator cancels.
 */
export async function offerOverride(kind, subject = undefined, limit = undefined) {
  const isBlock = kind === "block";
  const field = (name) => byId(`override-${name}`);
  let choices;
  try {
    choices = await readChoices(isBlock);
  } catch (error) {
    return [html("b.bad", "Could not load the policies. "), sentence(error.message)];
  }

  show(field("title"), isBlock ? "Block a caller" : "Change a quota or tier");
  show(field("choice-label"), isBlock ? "Block in" : "Limit or tier");
  show(field("submit"), isBlock ? "Block" : "Save");
  show(field("error"));
  field("networks").hidden = !isBlock;
  show(field("hint"));
  field("attribute").value = subject?.attribute ?? "";
  field("attribute").oninput = subject ? () => suggestValue(subject) : null;
  field("attribute").oninput?.();
  field("choice").replaceChildren(...[...choices.keys()].map((label) => html("option", label)));
  if (limit && choices.has(limitName(limit))) field("choice").value = limitName(limit);
  field("choice").onchange = () => (field("quota").disabled = field("mode").disabled = !choices.get(field("choice").value)?.limit);
  field("choice").onchange();

  // Reopen the dialog after an error, so that the input can be corrected.
  let outcome;
  while (!outcome && (await ask(byId("override")))) {
    const { limit: name, ...effect } = choices.get(field("choice").value);
    const quota = field("quota").value;
    const attribute = field("attribute").value.trim();
    const body = {
      ...effect,
      attribute,
      [field("mode").value]: name && { [name]: quota === "unlimited" ? null : Number(quota) },
      ttl_seconds: Number(field("ttl").value) || undefined,
      note: field("note").value.trim() || undefined,
    };
    try {
      const value = await chosenValue(attribute, subject);
      outcome = confirmation("Override saved", await operatorRequest("v1/overrides", { ...body, value }));
      const isRaiseInView = limit?.local && body.at_least && field("choice").value === limitName(limit);
      if (isRaiseInView && !limit.local.credit && Number(quota) <= limit.local.quota) {
        outcome.push(warningLine(`the quota is already ${number(limit.local.quota)}, so this changes nothing now`));
      }
    } catch (error) {
      show(field("error"), !(error.status < 500) && "Not confirmed, but safe to retry. ", sentence(error.message));
    }
  }
  field("value").form.reset();
  return outcome;
}
