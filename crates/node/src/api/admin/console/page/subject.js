// The attribute and value by which an override selects the caller on a page.
//
// Labels only describe a caller: they may be truncated, or lack its key. Its ID shows whether a value is the right one.

import { request } from "./api.js";

/**
 * @typedef {{ id: string, policy: string, labels?: Record<string, string> }} Entry
 * @typedef {{ id?: string, policy: string, key: string[] }} Explanation
 */

/** Labels are truncated to this many bytes, at a character boundary. */
const MAX_LABEL_BYTES = 256;
const MAX_CHARACTER_BYTES = 4;

const encoder = new TextEncoder();
/** @param {string} label */
const isIntact = (label) => encoder.encode(label).length <= MAX_LABEL_BYTES - MAX_CHARACTER_BYTES;

/**
 * The part of a name that a label keeps.
 * @param {string} name
 */
export const asLabel = (name) => name.slice(0, encoder.encodeInto(name, new Uint8Array(MAX_LABEL_BYTES)).read);

/**
 * Escapes what the node would reject as a wildcard, a network or stray whitespace.
 * @param {string} attribute
 * @param {string} value
 */
export function literal(attribute, value) {
  if (attribute === "ip") return value;
  return value.replace(attribute === "route" ? /[*{<:/\p{White_Space}]/gu : /[*/\p{White_Space}]/gu, "\\$&");
}

/**
 * What a page knows about `entry`, one of its callers: the `values` of attributes that are certain, the `attribute`
 * that selects it best, whether that attribute's value `isMissing`, and the names in its policy's `key`, if known.
 * @param {Entry | undefined} entry
 * @param {Record<string, string> | undefined} given
 * @param {Explanation[]} explanation
 */
export function subjectOf(entry, given, explanation) {
  const versions = explanation.filter(({ policy }) => policy === entry?.policy);
  const key = versions.flatMap((version) => version.key);
  const hasKey = versions.some(({ id }) => id === entry?.id);
  const labels = Object.entries(entry?.labels ?? {}).filter(([name, value]) => isIntact(value) || (hasKey && key.includes(name)));
  const values = given ?? Object.fromEntries(labels);

  /** @param {string} name */
  const isKnown = (name) => Object.hasOwn(values, name);
  const missing = given || hasKey ? undefined : key.find((name) => !isKnown(name));
  const names = [...key.filter(isKnown), ...Object.keys(values)];
  const attribute = missing ?? names.find((name) => !["tier", "route", "method"].includes(name)) ?? names[0] ?? "";
  return { entry, values, attribute, isMissing: missing !== undefined, key };
}

/**
 * Returns the value that the operator has typed for a missing attribute. Throws if it is another caller's.
 * @param {{ entry: Entry, values: Record<string, string>, attribute: string }} subject
 * @param {string} typed
 */
export async function confirmKey({ entry, values, attribute }, typed) {
  for (const value of new Set([typed, typed.trim()])) {
    /** @type {{ explanation: Explanation[] }} */
    const { explanation } = await request("v1/caller", { attributes: { ...values, [attribute]: value } });
    if (explanation.some(({ id }) => id === entry.id)) return value;
  }
  const message = `this \`${attribute}\` does not identify the caller on this page. If its key has several attributes, enter them all in Lookup`;
  throw Object.assign(new Error(message), { status: 400 });
}
