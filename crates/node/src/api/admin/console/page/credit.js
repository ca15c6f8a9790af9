// The dialog that grants a credit.

import { ask, operatorRequest } from "./api.js";
import { byId, html, number, sentence, show } from "./dom.js";

/** Idempotency keys of unconfirmed credits, by request body, so that a retry after a timeout cannot grant twice. */
const unconfirmed = new Map();

/**
 * Asks for a limit and an amount, and grants the credit. Each target is a body for `/v1/credit` without `amount`.
 * Resolves to a message about the outcome, or to nothing if the operator cancels.
 */
export async function offerCredit(name, targets) {
  show(byId("credit-title"), `Grant ${name} a credit`);
  byId("credit-limit").replaceChildren(...targets.map(({ label }) => html("option", label)));
  byId("credit-amount").value = "";
  if (!(await ask(byId("credit")))) return undefined;

  const { label, ...target } = targets[byId("credit-limit").selectedIndex];
  const body = { ...target, amount: byId("credit-amount").valueAsNumber };
  const attempt = JSON.stringify(body);
  // `crypto.randomUUID` is unavailable on plain HTTP under a DNS name.
  if (!unconfirmed.has(attempt)) unconfirmed.set(attempt, crypto.getRandomValues(new Uint32Array(4)).join("-"));

  try {
    const headers = { "idempotency-key": unconfirmed.get(attempt) };
    const { scope, until, warning } = await operatorRequest("v1/credit", body, undefined, headers);
    unconfirmed.delete(attempt);

    const reach = scope === "region" ? "in this region only" : "in all regions";
    const details = ` for ${label}, ${reach}, until ${new Date(until).toUTCString()}. `;
    return [html("b.ok", `Granted ${number(body.amount)}`), details, warning && sentence(warning)];
  } catch (error) {
    const outcome = error.status < 500 ? "Not granted. " : "Not confirmed: it is safe to repeat the same credit from this page. ";
    return [html("b.bad", outcome), sentence(error.message)];
  }
}

byId("credit-cancel").onclick = () => byId("credit").close();
