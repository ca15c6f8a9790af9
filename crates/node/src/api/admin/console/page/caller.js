// Caller lookup by attributes: usage by region, recent denials, dry runs and resets.

import { ask, operatorRequest, request } from "./api.js";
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
  period,
  regionColour,
  sentence,
  shorten,
  show,
  showLead,
  sign,
} from "./dom.js";
import { isPartitioned } from "./map.js";

/** The age at which another region's counts are considered stale. Peers send every second. */
const STALE_MS = 3_000;
/** How long the view mentions a reset. */
const FREED_MS = 15_000;
/** How long the summary mentions a denial. */
const LATELY_MS = 60_000;
const MAX_DENIAL_ROWS = 5;
const MAX_UNMATCHED_ROWS = 8;

const REASONS = {
  limit: "was exceeded",
  quota_elsewhere: "had units left, but other regions held them",
  cost_exceeds_limit: "is smaller than the cost",
  too_many_reservations: "had too many open reservations",
  max_reserve: "was held by open reservations",
  banned: "was exceeded, and bans this caller",
  blocked: "blocks this caller",
  store_recovering: "denied while the store was recovering",
  store_unavailable: "denied while the store was unavailable",
  overload: "denied while the store was overloaded",
};

/** The latest response from `/v1/status`. */
let status;
/** The caller in view: `attributes`, the node's `data` or an `error`, and the result of a reset. */
let current;

/** Reads the caller in view again. `main.js` calls it every second. */
export function refreshCaller(newStatus) {
  status = newStatus;
  drawFields();
  draw();
  // Do not retry after a 4xx, which would only fail again.
  if (current?.data && !current.isReading && !(current.error?.status < 500)) read(current, request);
}

async function read(caller, send) {
  caller.isReading = true;
  try {
    caller.data = await send("v1/caller", { attributes: caller.attributes });
    caller.error = undefined;
  } catch (error) {
    caller.error = error;
  }
  caller.isReading = false;
  draw();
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
  current = { attributes: Object.fromEntries([...fields.filter(([, value]) => value), ...others]) };
  read(current, operatorRequest);
};

byId("cost").oninput = () => draw();

byId("free").onclick = async () => {
  const caller = current;
  const policies = policiesOf(caller.data);
  const own = await ownPolicies(caller);
  const cut = status.cluster.regions.filter(isPartitioned).map((region) => region.region);
  show(byId("confirm-title"), `Reset ${nameOf(policies)}?`);
  const choices = resetChoices(
    policies.filter((policy) => !policy.anonymous),
    own,
  );
  const ticked = () => choices.filter(({ box }) => box.checked);
  byId("confirm").onchange = () => (byId("confirm").querySelector(".main").disabled = !ticked().length);
  byId("confirm").onchange();
  // Avoid `show`, which would reuse the checkboxes of an earlier dialog.
  byId("confirm-text").replaceChildren(
    html(
      "div",
      html("p", "This sets the usage of the selected limits back to 0, in every region:"),
      html("ul.rows", choices.map(resetRow)),
      cut.length > 0 && html("p", `Usage in ${list(cut)} is reset only when the connection is back. Regional limits and buckets there need another reset then.`),
      html("p", "The limits themselves do not change. You cannot undo this."),
    ),
  );
  if (!(await ask(byId("confirm")))) return;
  const freed = [];
  let failure;
  try {
    for (const { limit } of ticked()) {
      const names = { policy: limit.policy.policy, limit: limit.name };
      await operatorRequest("v1/reset", { attributes: caller.attributes, ...names });
      freed.push(`${names.limit} of ${names.policy}`);
    }
  } catch (error) {
    failure = sentence(error.message);
  }
  const text = [
    freed.length > 0 && [html("b.ok", "Reset"), ` ${list(freed)}.`],
    failure !== undefined && [html("b.bad", freed.length ? " The remaining limits were not reset. " : "Reset failed. "), failure],
  ];
  caller.reset = { at: performance.now(), text };
  read(caller, request);
};

/** The names of the policies that count only this caller, as the node judges it. None if it cannot tell. */
async function ownPolicies({ attributes }) {
  try {
    return (await request("v1/reset", { attributes, dry_run: true })).policies;
  } catch {
    return [];
  }
}

/** Pairs each limit with a checkbox. Exhausted limits are preselected, unless other callers may share their counts. */
function resetChoices(policies, own) {
  const limits = policies.flatMap((policy) => policy.limits).filter((limit) => limit.use);
  return limits.map((limit) => {
    const isOwn = own.includes(limit.policy.policy);
    const checked = isOwn && limit.use.remaining === 0;
    return { limit, isOwn, box: Object.assign(html("input"), { type: "checkbox", checked }) };
  });
}

/** Renders one limit in the reset dialog. */
function resetRow({ limit, isOwn, box }) {
  const { policy, use, capacity } = limit;
  const amounts = [
    `${number(use.used)} of ${number(capacity)}`,
    use.remaining === 0 && [", ", html("b.bad", "used up")],
  ];
  const sharing = Object.keys(policy.key).length
    ? [whom(policy), !isOwn && [" · ", html("b.warn", "other callers may share it")]]
    : html("b.warn", "all callers share it");
  const text = html("span", html("span", limitName(limit)), " ", html("span", amounts), html("span.small", sharing));
  return html("li", html("label.choice", box, text));
}

/** The policies that apply, with each limit's usage. Unlimited limits have none. */
function policiesOf({ explanation, usage }) {
  return explanation
    .filter((policy) => !policy.failed.length)
    .map((policy) => {
      const use = usage.policies.find((other) => other.policy === policy.policy);
      const limits = policy.limits.map((limit) => ({
        ...limit,
        policy,
        use: use?.limits.find((other) => other.name === limit.name),
      }));
      return { ...policy, limits, recent: use?.recent ?? [] };
    });
}

function nameOf(policies) {
  const values = policies.map((policy) => Object.values(policy.key)).find((values) => values.length);
  return shorten(values?.join(", ") ?? "this caller");
}

function whom({ key, anonymous }) {
  const pairs = Object.entries(key).map(([name, value]) => `${name}=${value}`);
  if (pairs.length) return html("code", pairs.join(" "));
  return anonymous ? "all requests without an identity" : "all requests together";
}

/** Estimates whether a limit has room for `cost`. `wait` is in ms, and infinite if waiting does not help. */
function judge({ use, capacity }, cost) {
  const needed = Math.max(1, cost);
  if (capacity === 0) return { description: "blocks this caller", wait: Infinity };
  if (!use) return { hasRoom: true, description: "is unlimited" };
  if (needed > capacity) return { description: `allows ${number(capacity)} at a time`, wait: Infinity };
  const left = `has ${number(use.remaining)} left`;
  if (use.banned_for_ms) return { description: "bans this caller", wait: use.banned_for_ms, when: "in" };
  if (needed > use.remaining) {
    const description = use.remaining ? `has only ${number(use.remaining)} left` : "is used up";
    if (use.algorithm === "fixed-window") return { description, wait: use.reset_after_ms, when: "in" };
    if (!use.algorithm.endsWith("bucket")) return { description, wait: use.reset_after_ms, when: "within" };
    return { description, wait: ((use.used + needed - capacity) * use.window_ms) / use.quota, when: "in about" };
  }
  if (use.allocation?.held === 0 && status.problems.some(({ kind }) => ["limits_closed", "recovering"].includes(kind)))
    return { description: "denies all requests in this region as a precaution (see the overview)" };
  if (use.allocation && needed > use.remaining - use.allocation.stranded)
    return { description: `${left}, but in regions that cannot transfer them` };
  return { hasRoom: true, description: left };
}

/** Evaluates all limits. `denial` is the one with the longest wait. */
function judgeAll(policies, cost) {
  const all = policies.flatMap((policy) => policy.limits).map((limit) => ({ limit, ...judge(limit, cost) }));
  const wait = (verdict) => Math.min(verdict.wait ?? Infinity, Number.MAX_VALUE);
  const denials = all.filter(({ hasRoom, limit }) => !hasRoom && !limit.policy.shadow);
  return { all, denial: denials.sort((a, b) => wait(b) - wait(a))[0] };
}

const limitName = (limit) => [html("b", limit.name), ` of ${limit.policy.policy}`];

function draw() {
  const { data, error, reset } = current ?? {};
  const policies = data ? policiesOf(data) : [];
  const lead = withAssumptions(verdict(policies), policies);
  const isNews = reset && performance.now() - reset.at < FREED_MS;
  showLead(byId("caller-verdict"), { ...lead, text: [isNews && [reset.text, " "], lead.text] });
  byId("free-offer").hidden = Boolean(error) || policies.every((policy) => policy.anonymous) || lead.isBlocked === true;
  byId("caller-view").classList.toggle("unsure", Boolean(data) && leftOut().length > 0);
  byId("caller-data").hidden = !data;
  byId("caller-data").classList.toggle("outdated", Boolean(error));
  if (!data) return;
  const unmatched = unmatchedPolicies(data.explanation);
  show(byId("limits"), policies.length ? policies.map(policySection) : html("section", unmatched));
  show(byId("unmatched"), policies.length > 0 && unmatched);
  show(byId("denials"), denials(policies, data.now_ms));
  drawTry(policies);
}

function verdict(policies) {
  if (current?.error) return { state: "warn", title: "Lookup failed", text: sentence(current.error.message) };
  if (!current?.data) {
    const text =
      "Enter the attributes of one of the caller's requests, including any that policies match on. Leave the others empty.";
    return { title: "Look up a caller", text };
  }
  if (!policies.length) {
    return {
      state: "warn",
      title: "No policy applies",
      text: "Every node admits a request with these attributes. Is an attribute missing?",
    };
  }
  const name = nameOf(policies).replace(/^this caller$/, "This caller");
  const { all, denial } = judgeAll(policies, 1);
  if (denial) {
    const { limit, description, wait, when } = denial;
    const isBlocked = limit.capacity === 0;
    const next = isBlocked
      ? ` To admit it, change ${sourceOf(limit)}.`
      : when && ` The next request will be allowed ${when} ${duration(wait)}.`;
    return {
      state: "bad",
      isBlocked,
      title: `${name} is ${isBlocked ? "blocked" : "denied"}`,
      unsureTitle: !sourceOf(limit) && `${name} may be denied`,
      text: ["Limit ", limitName(limit), ` ${description}.`, next],
    };
  }
  const left = ({ limit }) => limit.use.remaining / limit.capacity;
  const [fullest] = all.filter(({ limit }) => limit.use && !limit.policy.shadow).sort((a, b) => left(a) - left(b));
  const text = fullest
    ? ["Its most used limit, ", limitName(fullest.limit), `, ${fullest.description}.`]
    : "No limit can deny it.";
  // A larger cost or a forecast can cause a denial even when some quota remains.
  const denied = policies.flatMap((policy) => policy.recent).filter((check) => !check.allowed);
  const age = current.data.now_ms - Math.max(0, ...denied.map((check) => check.at_ms));
  const lately = age < LATELY_MS && ` This node last denied it ${duration(age)} ago.`;
  return { state: "ok", title: `${name} is allowed`, unsureTitle: `${name} may be allowed`, text: [text, lately] };
}

/** The attributes that the policies read, and that the operator has left out. */
const leftOut = () => status.attributes.filter((name) => !Object.hasOwn(current.attributes, name));

/** Weakens a verdict that a left-out attribute could change, such as `tier`. */
function withAssumptions(lead, policies) {
  if (!lead.unsureTitle || !leftOut().length) return lead;
  const assumption = `This assumes requests without ${list(leftOut())}.`;
  const matched = current.data.explanation.flatMap((policy) => policy.failed.map(({ attribute }) => attribute));
  // Most other attributes are keys of other policies. They would make every lookup a warning.
  if (!leftOut().some((name) => name === "tier" || matched.includes(name))) return { ...lead, text: [lead.text, " ", assumption] };
  const hasNames = policies.some(({ policy }) => status.listed.some((listed) => listed.policy === policy));
  const action = html("b", "Enter the missing attributes", hasNames && [", or ", link("#overview", "find it by name")], ".");
  const text = [action, " ", assumption, html("br"), lead.text];
  return { ...lead, state: "warn", title: `${lead.unsureTitle}: attributes are missing`, text };
}

function sourceOf({ tier, override, row }) {
  if (row) return "its row";
  return tier ? `tier ${tier}` : override && `override ${override}`;
}

function policySection(policy) {
  const isDefault = status.attributes.includes("tier") && !policy.limits.some(sourceOf);
  const note = html("span.small", policy.shadow && "shadow mode, ", isDefault && "default quotas, ", "counts ", whom(policy));
  return html("section", html("header", html("h2", policy.policy), note), policy.limits.map(limitRow));
}

function limitRow(limit) {
  const { use, name, capacity } = limit;
  const source = sourceOf(limit) && `by ${sourceOf(limit)}, instead of ${number(limit.default_quota)}`;
  if (!use || capacity === 0) {
    return html(
      "div.limit",
      html(
        "header",
        html("h3", name, html("span", capacity === 0 ? "blocked" : "unlimited")),
        html("span.small", source),
      ),
    );
  }
  const parts = Object.entries(use.regions)
    .sort(([a], [b]) => (a < b ? -1 : 1))
    .map(([region, { used, refunded, staleness_ms: age }]) => {
      const colour = regionColour(status.cluster, region);
      return { region, colour, age, amount: Math.max(0, used - refunded), isStale: age === null || age >= STALE_MS };
    });
  // A bucket has a single level. Its per-region counts cover a window, and do not add up to that level.
  const isBucket = use.algorithm.endsWith("bucket");
  const isDivided = !isBucket && (use.used === 0 || parts.some((part) => part.amount > 0));
  const legend = parts.map(({ region, colour, amount, age, isStale }) =>
    html(
      "span",
      key(colour, isStale),
      `${region} `,
      html("b", number(amount)),
      isStale && (age === null ? ", no counts yet" : `, as of ${duration(age)} ago`),
    ),
  );
  const amounts = [
    html("b", number(use.used)),
    ` of ${number(capacity)}`,
    use.remaining === 0 && [", ", html("b.bad", "used up")],
  ];
  const resets =
    use.used > 0 && `${use.algorithm === "fixed-window" ? "resets" : "back to 0"} in ${duration(use.reset_after_ms)}`;
  const where = use.scope === "global" ? `in all regions, ${use.consistency}` : "in each region";
  const stale = parts.filter((part) => part.isStale).map((part) => part.region);
  return html(
    "div.limit",
    html(
      "header",
      html("h3", name, html("span", `${number(use.quota)} ${periodOf(limit)} ${where}`, isBucket && `, burst ${number(capacity)}`)),
      html("span", amounts),
    ),
    bar(isDivided ? parts : [{ colour: "near", amount: use.used }], Math.max(capacity, use.used), 16),
    html(
      "div.legend",
      isDivided && legend,
      isBucket && html("span", html("b", number(use.remaining)), " of the burst left"),
      resets && html("span.small", resets),
    ),
    source && html("p.small.note", `The quota is set ${source}.`),
    stale.length > 0 &&
      html(
        "p.small.note",
        `No updates are arriving from ${list(stale)}, so the real usage may be higher.`,
        use.worst_over_admission > 0 &&
          ` All regions together may exceed the limit by up to ${number(use.worst_over_admission)}.`,
      ),
  );
}

function periodOf({ calendar, use }) {
  if (use.algorithm === "concurrency") return "at a time";
  return calendar ? `per ${calendar}` : period(use.window_ms);
}

function drawTry(policies) {
  const text = byId("cost").value.replace(/[\s,_]/g, "");
  if (!/^\d{1,15}$/.test(text)) {
    show(byId("try-verdict"), "Enter a whole number.");
    show(byId("try-limits"));
    return;
  }
  const { all, denial } = judgeAll(policies, Number(text));
  const wait = denial?.when
    ? ` It will be allowed ${denial.when} ${duration(denial.wait)}.`
    : denial?.wait === Infinity && " Waiting does not help.";
  show(byId("try-verdict"), denial ? [html("b.bad", "Would be denied."), wait] : html("b.ok", "Would be allowed."));
  const row = ({ limit, hasRoom, description }) =>
    html(
      "li",
      sign(hasRoom ? "ok" : limit.policy.shadow ? "warn" : "bad"),
      html("p", limitName(limit), ` ${description}`, limit.policy.shadow && ", in shadow mode"),
    );
  show(byId("try-limits"), all.map(row));
  show(byId("try-assumes"), leftOut().length > 0 && `It assumes a request without ${list(leftOut())}.`);
}

function denials(policies, now) {
  const denied = policies.flatMap(({ policy, recent }) =>
    recent.filter((check) => !check.allowed || check.shadow).map((check) => ({ ...check, policy })),
  );
  if (!denied.length) return html("p.empty", "No recent denials for this caller on this node.");
  const row = ({ policy, limit, reason, shadow, at_ms, cost, times }) =>
    html(
      "li",
      html("b", limit),
      ` of ${policy} ${shadow ? "would have denied, but is in shadow mode" : (REASONS[reason] ?? reason)}`,
      html(
        "span.small",
        `${duration(Math.max(0, now - at_ms))} ago · ${count(times, "request")} · last cost ${number(cost)}`,
      ),
    );
  return html(
    "ul.rows",
    denied
      .sort((a, b) => b.at_ms - a.at_ms)
      .slice(0, MAX_DENIAL_ROWS)
      .map(row),
  );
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
