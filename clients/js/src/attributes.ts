import { TidegateError } from "./error.js";

/**
 * Converts an attribute's value to text. Empty values are absent, as empty headers are for gateways.
 * Throws for values such as plain objects, `false` and `NaN`, whose text would merge unrelated callers into one.
 */
export function attributeText(name: string, value: unknown): string | undefined {
  // Header and query parsers may wrap a single value in an array.
  const scalar: unknown = Array.isArray(value) && value.length === 1 ? value[0] : value;
  if (scalar === undefined || scalar === null || scalar === "") return undefined;
  if (typeof scalar === "string" || typeof scalar === "bigint" || Number.isFinite(scalar)) return String(scalar);
  if (isIdObject(scalar)) return String(scalar) || undefined;
  const type = Object.prototype.toString.call(scalar);
  throw new TidegateError(
    "rejected",
    `the attribute \`${name}\` must be a string, a finite number or an ID, not ${type}`,
  );
}

/** Whether a value is an instance with a text of its own, such as an ObjectId, and not a record that has one. */
function isIdObject(value: unknown): boolean {
  if (typeof value !== "object" || Array.isArray(value) || isPlainObject(value) || value instanceof Error) return false;
  const { toString, toJSON } = value as { toString?: unknown; toJSON?: unknown };
  if (typeof toString !== "function" || String(value).startsWith("[object ")) return false;
  return typeof toJSON !== "function" || typeof toJSON.call(value) !== "object";
}

/** Drops absent attributes, converts the rest to text, and strips the trailing slash from `route`. */
export function normalizeAttributes(values: unknown): Record<string, string> {
  // A promise or a Map has no entries of its own, so it would match no policy.
  if (!isPlainObject(values)) throw new TidegateError("rejected", "`attributes` must be a plain object");
  const attributes: Record<string, string> = {};
  for (const name of Object.keys(values)) {
    const text = attributeText(name, values[name]);
    if (text !== undefined) attributes[name] = text;
  }
  while (attributes.route?.endsWith("/") && attributes.route !== "/") attributes.route = attributes.route.slice(0, -1);
  return attributes;
}

export function isPlainObject(value: unknown): value is Record<string, unknown> {
  if (typeof value !== "object" || value === null) return false;
  // Comparing with `Object.prototype` would fail across realms, as in Jest.
  const prototype = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}
