const IN_POLICY = "set `quota` and `window` in the node's policy, or use TidegateStore with express-rate-limit";
const USE_STORE = "use TidegateStore with express-rate-limit";

/** Alternatives to unsupported express-rate-limit options. */
const ADVICE: Record<string, string> = {
  limit: IN_POLICY,
  max: IN_POLICY,
  windowMs: IN_POLICY,
  identifier: "set the limit's `name` in the node's policy",
  ipv6Subnet: "set `identity.ipv6_prefix` in the node's settings",
  logger: "use `onError`",
  store: USE_STORE,
  skipFailedRequests: USE_STORE,
  skipSuccessfulRequests: USE_STORE,
  requestWasSuccessful: USE_STORE,
};

/** Throws if any of these options is set. An ignored option could leave a service without its limit. */
export function rejectOptions(options: Record<string, unknown>, advice?: string): void {
  for (const name in options) {
    if (options[name] === undefined) continue;
    throw new TypeError(
      `tidegate: the option \`${name}\` is not supported here: ${advice ?? ADVICE[name] ?? "remove it"}`,
    );
  }
}

export function requireOption(valid: boolean, message: string): asserts valid {
  if (!valid) throw new TypeError(`tidegate: ${message}`);
}
