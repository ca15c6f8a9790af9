// A caller's usage: merging a lookup into one list of policies, evaluating their limits and rendering them.

import { daysChart } from "./days.js";
import { bar, duration, html, key, list, number, period, regionColour } from "./dom.js";

/** The age at which another region's counts are considered stale. Peers send every second. */
const STALE_MS = 3_000;
/** A caller is near its quota from this share on. */
export const NEAR = 0.8;

export const limitName = ({ policy, limit }) => `${policy}/${limit}`;
export const callerUrl = (policy, id) => `#caller/${encodeURIComponent(policy)}/${id}`;

/** The policy and the id in the page's URL, as a path. A malformed URL names no caller. */
export function callerInUrl() {
  const path = location.hash.match(/^#caller\/([^/?#\\]+\/[0-9a-f]+)$/)?.[1];
  try {
    decodeURIComponent(path ?? "");
    return path;
  } catch {
    return undefined;
  }
}

export const tierOf = ({ labels }) => labels?.tier;

/** The values of `labels` without the tier, or the start of the id. */
export function nameOf({ labels, id }) {
  const values = Object.entries(labels ?? {}).filter(([name, value]) => name !== "tier" && value);
  return values.map(([, value]) => value).join(", ") || `Unnamed ${id.slice(0, 8)}`;
}

/** The usage that counts against the quota. Under a regional limit, it is that of the region closest to it. */
export const fullest = ({ used, share, quota }) => (share === null ? used : Math.min(used, Math.round(share * quota)));
/** Rounded down, so that only a limit that is used up has 100 %. */
export const shareText = ({ share }) => `${share < 0.01 ? "< 1" : number(Math.floor(100 * share + 1e-9))}\u00a0%`;
export const colourOf = ({ share }) => (share >= NEAR ? "denied" : "near");

/**
 * Merges a response of `/v1/callers/usage` and an explanation from `/v1/caller`. Each limit gains its `policy`, `shadow`,
 * `remaining` and, if the node could match the policy, `calendar` and `local`: the node's view, with bans and staleness.
 */
export function mergePolicies({ callers, policies = [] }, explanation) {
  const find = (all, name) => all.find(({ policy }) => policy === name);
  const shared = policies
    .filter(({ policy }) => !find(callers, policy))
    // An identified caller does not use the counter for requests without a key.
    .filter(({ policy }) => !callers.length || !find(explanation, policy)?.anonymous)
    .map((local) => sharedPolicy(local, find(explanation, local.policy)));

  return [...callers, ...shared].map((usage) => {
    const { policy, shadow } = usage;
    const local = find(policies, policy);
    const limits = usage.limits.map((limit) => ({
      ...limit,
      policy,
      shadow,
      remaining: limit.quota === null ? Infinity : Math.max(0, limit.quota - fullest(limit)),
      calendar: find(explanation, policy)?.limits.find(({ name }) => name === limit.limit)?.calendar,
      local: local?.limits.find(({ name }) => name === limit.limit),
    }));
    return { ...usage, limits };
  });
}

/** Converts the node's view of a counter that belongs to no single caller. The result has no `id`. */
function sharedPolicy({ policy, limits }, explained) {
  const convert = (limit) => {
    const quota = limit.algorithm.endsWith("bucket") ? explained?.limits.find(({ name }) => name === limit.name)?.capacity : undefined;
    const capacity = quota ?? limit.quota;
    const regions = Object.entries(limit.regions).map(([region, { used, refunded }]) => [region, { used: used - refunded }]);
    return {
      ...limit,
      limit: limit.name,
      quota: capacity,
      share: capacity ? limit.used / capacity : null,
      regions: Object.fromEntries(regions),
    };
  };
  return { policy, shadow: explained?.shadow, anonymous: explained?.anonymous, limits: limits.map(convert) };
}

/** Whether a limit allows `cost`. For one unit, that is the node's verdict, and the estimate only supplies the words. */
function evaluate(limit, cost, problems) {
  const estimated = estimate(limit, cost, problems);
  const { allowed, retry_after_ms: wait, remaining } = limit.local ?? {};
  if (cost > 1 || limit.local?.allocation || allowed === undefined || allowed === Boolean(estimated.isAllowed)) return estimated;
  if (allowed) return { isAllowed: true, description: `has ${number(remaining)} left` };
  return { description: "denies this caller in this region", wait: wait ?? Infinity, when: wait !== null && "in" };
}

/** Estimates whether a limit allows `cost`. `wait` is in ms, and infinite if waiting does not help. */
function estimate({ quota, used, remaining, algorithm, reset_after_ms, local }, cost, problems) {
  const needed = Math.max(1, cost);
  if (local?.overage) return { isAllowed: true, description: remaining ? `has ${number(remaining)} left before overage` : `is ${number(Math.max(0, used - quota))} beyond its quota` };
  if (quota === 0) return { description: "blocks this caller", wait: Infinity };
  if (quota === null) return { isAllowed: true, description: "is unlimited" };
  if (needed > quota) return { description: `allows at most ${number(quota)}`, wait: Infinity };
  if (local?.banned_for_ms) return { description: "has banned this caller", wait: local.banned_for_ms, when: "in" };

  const left = `has ${number(remaining)} left`;
  if (needed > remaining) {
    const description = remaining ? `has only ${number(remaining)} left` : "is used up";
    if (algorithm === "fixed-window") return { description, wait: reset_after_ms, when: "in" };
    if (!algorithm?.endsWith("bucket") || !local) return { description, wait: reset_after_ms, when: "within" };
    return { description, wait: ((needed - remaining) * local.window_ms) / local.quota, when: "in about" };
  }

  if (local?.allocation?.held === 0 && problems.some(({ kind }) => ["limits_closed", "recovering"].includes(kind)))
    return { description: "denies all requests in this region as a precaution (see the overview)" };
  if (local?.allocation && needed > remaining - local.allocation.stranded)
    return { description: `${left}, but in regions that cannot transfer them` };
  return { isAllowed: true, description: left };
}

/** Evaluates all limits. `denial` is the one with the longest wait. */
export function evaluateAll(policies, cost, problems) {
  const all = policies.flatMap((policy) => policy.limits).map((limit) => ({ limit, ...evaluate(limit, cost, problems) }));
  const wait = (verdict) => Math.min(verdict.wait ?? Infinity, Number.MAX_VALUE);
  const denials = all.filter(({ isAllowed, limit }) => !isAllowed && !limit.shadow);
  return { all, denial: denials.sort((a, b) => wait(b) - wait(a))[0] };
}

/** Describes whose requests a policy's counters include. */
export function ownerOf({ id, labels, anonymous }) {
  if (!id) return anonymous ? "shared by requests without a key" : "shared by all callers";
  const pairs = Object.entries(labels ?? {}).map(([name, value]) => `${name}=${value}`);
  return [html("code", pairs.join(" ")), ` · ID ${id.slice(0, 8)}`];
}

export function policySection(policy, cluster) {
  const note = html("span.small", policy.shadow && "shadow mode, ", ownerOf(policy));
  const rows = policy.limits.map((limit) => limitRow(limit, cluster));
  return html("section", html("header", html("h2", `Policy ${policy.policy}`), note), rows);
}

export function usageText(limit) {
  const { quota, remaining, algorithm, used } = limit;
  if (limit.local?.overage) return [html("b", number(fullest(limit))), ` used, ${number(quota)} included`];
  if (quota === 0) return html("b.bad", "blocked");
  if (quota === null) return [html("b", number(used)), " used, unlimited"];

  const isBucket = algorithm?.endsWith("bucket");
  return [
    html(remaining ? "b" : "b.bad", number(fullest(limit))),
    ` of ${number(quota)} ${isBucket ? "tokens used" : "used"}`,
    fullest(limit) < used && " in the region closest to its quota",
  ];
}

function limitRow(limit, cluster) {
  const { used, quota, quota_source, algorithm, local } = limit;
  const isBucket = algorithm?.endsWith("bucket");
  const stale = Object.entries(local?.regions ?? {})
    .filter(([, { staleness_ms: age }]) => age === null || age >= STALE_MS)
    .map(([region]) => region);
  // A global bucket has a single level, which its per-region counts do not add up to.
  const parts = Object.entries(isBucket && limit.scope === "global" ? {} : limit.regions)
    .filter(([, part]) => part.used > 0)
    .map(([region, part]) => ({ region, colour: regionColour(cluster, region), amount: part.used, isStale: stale.includes(region) }));

  // Under a regional limit, each region has the whole quota, and so its own bar.
  const isRegional = fullest(limit) < used;
  const bars = isRegional ? parts.map((part) => [part]) : [parts.length ? parts : [{ colour: "near", amount: used }]];
  const hasRate = quota > 0 && local && algorithm !== "concurrency";
  const kind = [
    limit.scope === "global" ? "global " : "regional ",
    algorithm?.replace("-", " "),
    hasRate && `, ${number(local.quota)} ${limit.calendar ? `per ${limit.calendar}` : period(local.window_ms)}`,
  ];
  const resets = `${algorithm === "fixed-window" ? "resets" : "fully available"} in ${duration(limit.reset_after_ms)}`;

  return html(
    "div.limit",
    html("header", html("h3", limit.limit, html("span", kind)), html("span", usageText(limit))),
    quota > 0 && bars.map((pieces) => bar(pieces, Math.max(quota, fullest(limit), ...pieces.map(({ amount }) => amount)), isRegional ? 8 : 16)),
    html(
      "div.legend",
      parts.map(({ region, colour, amount, isStale }) => html("span", key(colour, isStale), `${region} `, html("b", number(amount)))),
      used > 0 && html("span.small", resets),
    ),
    daysChart(limit),
    quota_source && html("p.small.note", "Quota source: ", html("b", quota_source), local?.credit > 0 && `, plus a credit of ${number(local.credit)}`),
    stale.length > 0 &&
      html(
        "p.small.note",
        `No updates are arriving from ${list(stale)}, so the real usage may be higher.`,
        local.worst_over_admission > 0 &&
          ` All regions together may exceed the limit by up to ${number(local.worst_over_admission)}.`,
      ),
  );
}
