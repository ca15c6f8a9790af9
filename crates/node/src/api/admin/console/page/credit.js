// The dialog that grants a credit.

import { ask, operatorRequest } from "./api.js";
import { byId, html, number, sentence, show } from "./dom.js";

/** The node may have to find the caller, and then wait for another region. */
const TIMEOUT_MS = 15_000;

/** Idempotency keys of unconfirmed credits, by request body, so that a retry after a timeout cannot grant twice. */
const unconfirmed = new Map();

/**
 * Asks for a limit, an amount and, if the limit is regional, one of `regions`, and grants the credit. Each target is a
 * body for `/v1/credit` without these, plus a `label` and the limit's `usage`. Resolves to a message about the outcome,
 * or to nothing if the operator cancels.
 */
export async function offerCredit(name, targets, regions) {
  const chosen = () => targets[byId("credit-limit").selectedIndex];
  show(byId("credit-title"), `Grant ${name} a credit`);
  byId("credit-limit").replaceChildren(...targets.map(({ label }) => html("option", label)));
  byId("credit-limit").onchange = () => drawRegions(chosen().usage, regions);
  byId("credit-limit").onchange();
  byId("credit-amount").value = "";
  if (!(await ask(byId("credit")))) return undefined;

  const { label, usage, ...target } = chosen();
  const region = usage.scope === "region" ? byId("credit-region").value : undefined;
  const body = { ...target, region, amount: byId("credit-amount").valueAsNumber };
  const attempt = JSON.stringify(body);
  // `crypto.randomUUID` is unavailable on plain HTTP under a DNS name.
  if (!unconfirmed.has(attempt)) unconfirmed.set(attempt, crypto.getRandomValues(new Uint32Array(4)).join("-"));

  try {
    const headers = { "idempotency-key": unconfirmed.get(attempt) };
    const { until, warning } = await operatorRequest("v1/credit", body, TIMEOUT_MS, headers);
    unconfirmed.delete(attempt);

    const reach = region ? `in ${region} only` : "in all regions";
    const details = ` for ${label}, ${reach}, until ${new Date(until).toUTCString()}. `;
    return [html("b.ok", `Granted ${number(body.amount)}`), details, warning && sentence(warning)];
  } catch (error) {
    const outcome = error.status < 500 ? "Not granted. " : "Not confirmed: it is safe to repeat the same credit from this page. ";
    return [html("b.bad", outcome), sentence(error.message)];
  }
}

/** Preselects no region unless there is only one, because a credit cannot be revoked. */
function drawRegions(usage, regions) {
  const option = (region) => new Option(`${region}: ${number(usage.regions[region]?.used ?? 0)} used`, region);
  const prompt = regions.length > 1 ? [new Option("Choose a region", "")] : [];
  byId("credit-region").replaceChildren(...prompt, ...regions.map(option));
  byId("credit-region").disabled = byId("credit-where").hidden = usage.scope !== "region";
}

byId("credit-cancel").onclick = () => byId("credit").close();
