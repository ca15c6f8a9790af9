import { unescape } from "node:querystring";

const ORIGIN = /^https?:\/\/(?:[\w.-]+|\[[\da-f:.]+\])(?::\d*)?(?=\/|$)/i;
/** Fast path: most paths are already normalized. */
const PLAIN = /^(?:\/[a-z\d_-]+)+$/;

/**
 * Normalizes a request's path, so that an alternative encoding cannot bypass a policy.
 *
 * Returns `undefined` for an ambiguous path. A router takes `/a/../b` for a path below `/a`, and a file server for `/b`.
 * Either interpretation would bypass the other path's policy. Parsers also disagree about backslashes.
 */
export function routeOf(url: string, ignoreCase: boolean): string | undefined {
  if (url === "*" || PLAIN.test(url)) return url;
  const path = url.replace(/[?#].*/s, "").replace(ORIGIN, "/");
  if (!path.startsWith("/") || path.includes("\\")) return undefined;

  const segments = path
    .split("/")
    .filter(Boolean)
    .map((segment) => unescape(segment));
  if (segments.includes(".") || segments.includes("..")) return undefined;
  return "/" + segments.map((segment) => encode(ignoreCase ? segment.toLowerCase() : segment)).join("/");
}

/** Percent-encodes the same characters as a node does for gateways. */
function encode(segment: string): string {
  return segment.replace(/[^\w.~!$&'()*+,;=:@-]+/g, encodeURIComponent);
}
