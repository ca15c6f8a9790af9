// `#network` on Node.js. package.json selects fetch/network.ts for other runtimes.

import type { Call, Decision, NodeResponse } from "./api.js";
import { Coalescer } from "./coalescer.js";
import type { Tokens } from "./headers.js";
import { DnsHost } from "./host.js";
import { PooledNode } from "./node.js";
import type { Host, Region } from "./region.js";
import { Transport, type TlsOptions } from "./transport.js";

export interface HostOptions {
  tokens: Tokens;
  connectTimeoutMs: number;
  maxChecks: number;
  tls?: TlsOptions;
}

export function createHost(url: string, { tokens, connectTimeoutMs, maxChecks, tls }: HostOptions): Host {
  const createNode = (address?: string) =>
    new PooledNode(new Transport(url, connectTimeoutMs, tokens, tls, address), maxChecks);
  return new DnsHost(createNode, connectTimeoutMs);
}

export function createCheckSender(region: Region, maxChecks: number) {
  const coalescer = new Coalescer(region, maxChecks);
  return (call: Call<Decision>): Promise<NodeResponse<Decision>> => coalescer.check(call);
}

const exitHooks = new Set<() => void>();

function runExitHooks(): void {
  for (const hook of exitHooks) hook();
}

/** Adds or removes a hook that runs when the process is about to exit on its own. All hooks share one listener. */
export function beforeExit(hook: () => void, isWanted: boolean): void {
  if (isWanted && exitHooks.size === 0) process.on("beforeExit", runExitHooks);
  if (isWanted) exitHooks.add(hook);
  else if (exitHooks.delete(hook) && exitHooks.size === 0) process.off("beforeExit", runExitHooks);
}
