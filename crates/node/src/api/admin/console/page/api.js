// Sends requests to the node, and asks for the admin token when the node needs it.

import { byId } from "./dom.js";

const TIMEOUT_MS = 4_000;

/** The admin or read-only token. It is only in memory. */
let token = "";
/** Resolves when the open dialog for the token closes. */
let signingIn;

export const getToken = () => token;

/** Takes the token out of an input field. */
export function takeToken(input) {
  token = input.value.trim();
  input.value = "";
  readRole();
}

/** Hides the controls that make changes if the token is read-only. The node enforces the role either way. */
async function readRole() {
  const sent = token;
  // The request that needed the token reports any failure.
  const access = await request("v1/access").catch(() => undefined);
  if (sent === token) document.body.classList.toggle("read-only", access?.read_only === true);
}

/** Reads a `path` that needs no token. */
export const publicRequest = (path) => send(path, {}, TIMEOUT_MS);

/** Reads `path`, or posts `body` to it. Throws an error with the node's message and `status`. */
export function request(path, body, timeout = TIMEOUT_MS, extraHeaders = {}) {
  const headers = { ...extraHeaders, ...(token && { authorization: `Bearer ${token}` }) };
  // Under the page's "no-referrer" policy, some browsers send `Origin: null`, which the node rejects.
  const post = body && { method: "POST", body: JSON.stringify(body), referrerPolicy: "same-origin" };
  return send(path, { headers, ...post }, timeout);
}

async function send(path, options, timeout) {
  let response, data;
  try {
    response = await fetch(path, { cache: "no-store", signal: AbortSignal.timeout(timeout), ...options });
    data = await response.json();
  } catch {
    throw new Error(response ? `received a non-JSON response with status ${response.status}` : "the node is unreachable");
  }
  if (!response.ok) throw Object.assign(new Error(data.detail), { status: response.status });
  return data;
}

/** Like `request`, but asks for the token until the node accepts it or the operator cancels. */
export async function operatorRequest(path, body, timeout, headers) {
  for (;;) {
    const sent = token;
    try {
      return await request(path, body, timeout, headers);
    } catch (error) {
      if (error.status !== 401) throw error;
      if (sent === token) await (signingIn ??= signIn());
      if (!token) throw new Error("this needs the admin or read-only token", { cause: error });
    }
  }
}

/** For polling: asks for a new token if the node stops accepting this one, but not again after the operator cancels. */
export const pollRequest = (...parameters) => (token ? operatorRequest : request)(...parameters);

async function signIn() {
  byId("token-wrong").hidden = !token;
  if (!(await ask(byId("sign-in")))) byId("token").value = "";
  takeToken(byId("token"));
  signingIn = undefined;
}

/** Opens a dialog, and resolves to whether the operator agreed. */
export function ask(dialog) {
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => (dialog.onclose = () => resolve(dialog.returnValue === "yes")));
}

byId("sign-in-cancel").onclick = () => byId("sign-in").close();
