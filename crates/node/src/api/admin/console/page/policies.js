// A readable summary of the active policies.

import { operatorRequest, pollRequest } from "./api.js";
import { byId, count, html, sentence, show, showLead } from "./dom.js";

/** The hash of the policies that were last requested. */
let requested;
let hasFailed = false;

// Refetch whenever the view is reopened.
addEventListener("hashchange", () => ([requested, hasFailed] = [undefined, false]), { capture: true });

/** Reads the policies when the view is opened, when they have changed, and after a failure. `main.js` calls it every second. */
export async function refreshPolicies({ cluster }) {
  if (requested === cluster.policy_hash && !hasFailed) return;
  const send = hasFailed ? pollRequest : operatorRequest;
  [requested, hasFailed] = [cluster.policy_hash, false];
  try {
    const { hash, policies } = await send("v1/policies/in-force");
    const text = [`Node ${cluster.node} is enforcing these policies. Their hash is `, html("code", hash), "."];
    showLead(byId("policies-lead"), { title: "Active policies", text: policies.length ? text : "There are none." });
    show(byId("in-force"), policies.map(policySection));
  } catch (error) {
    hasFailed = true;
    showLead(byId("policies-lead"), { state: "warn", title: "The policies cannot be read", text: sentence(error.message) });
    show(byId("in-force"));
  }
}

function policySection({ name, in_canary, settings, overrides_left_out }, place, all) {
  const hasOther = (step) => all[place + step]?.name === name;
  const version = hasOther(1) ? "old version, " : hasOther(-1) && "new version, ";
  // Limits, tiers and overrides have a name in quotes or a condition. The other settings are one word.
  const isQuota = ([setting]) => setting.includes(" ");
  const isMain = (pair) => isQuota(pair) || ["match", "key", "labels"].includes(pair[0]);
  const row = ([setting, text]) => html("div", html("dt", setting), html("dd", text));
  const isShadow = settings.some(([setting, text]) => setting === "shadow" && text === "true");
  const others = settings.filter((pair) => !isMain(pair)).map((pair) => pair.join(": "));
  return html(
    "section",
    html("header", html("h2", name), html("span.small", isShadow && "shadow mode ", in_canary && [version, "in a canary"])),
    html("dl.pairs", settings.filter(isMain).map(row)),
    overrides_left_out > 0 && html("p.small.note", `Not shown: ${count(overrides_left_out, "more override")}.`),
    html("p.small.note", others.join(" · ")),
  );
}
