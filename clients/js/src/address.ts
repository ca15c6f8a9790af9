import type { IncomingMessage } from "node:http";
import { BlockList, isIP, isIPv4, type Socket } from "node:net";
import { TidegateError } from "./error.js";
import { requireOption } from "./options.js";

/** The address is malformed, or was lost with the connection. Checking without it would bypass per-IP limits. */
export const INVALID_ADDRESS = Symbol("invalid address");
type Address = string | typeof INVALID_ADDRESS;

/**
 * Strips the port, brackets, zone and IPv4-mapped prefix from an address. Some proxies append a port, which would make
 * each connection a new caller. The node groups IPv6 addresses by `identity.ipv6_prefix`.
 */
export function parseAddress(text: string): Address {
  if (isIPv4(text)) return text;
  const bare = text
    .trim()
    .replace(/^\[(.*)\](?::\d+)?$/, "$1")
    .replace(/^([^%]*:[^%]*)%.*/, "$1")
    .replace(/^(?:::ffff:)?(\d+\.\d+\.\d+\.\d+)(?::\d+)?$/i, "$1");
  return isIP(bare) ? bare : INVALID_ADDRESS;
}

/** Determines the client IP using `trustedProxies` if set, or the framework's own logic otherwise. */
export class AddressResolver {
  private readonly networks?: BlockList;
  private readonly trustsUnixPeer: boolean = false;
  private hasWarned = false;

  constructor(
    trustedProxies: readonly string[] | undefined,
    private readonly log: (error: TidegateError) => void,
  ) {
    if (trustedProxies === undefined) return;
    requireOption(Array.isArray(trustedProxies), '`trustedProxies` must be an array, such as ["10.0.0.0/8"]');
    this.trustsUnixPeer = trustedProxies.includes("unix");
    this.networks = parseNetworks(trustedProxies.filter((entry) => entry !== "unix"));
  }

  /** Returns `undefined` for a peer on a Unix socket that forwards no trusted address. */
  resolve({ socket, headers }: IncomingMessage, frameworkIp: string | undefined): Address | undefined {
    // Node.js joins repeated header lines with commas.
    const forwarded = String(headers["x-forwarded-for"] ?? "");
    if (frameworkIp && !forwarded && !this.networks) return parseAddress(frameworkIp);
    const peer = peerAddress(socket);
    const hops = forwarded ? forwarded.split(",") : [];

    if (this.networks) {
      let address = peer;
      while (hops.length > 0 && this.trusts(address)) address = parseAddress(hops.pop()!);
      return address;
    }

    const address = frameworkIp ? parseAddress(frameworkIp) : peer;
    if (forwarded && address === peer && address !== INVALID_ADDRESS && address !== parseAddress(hops.at(-1)!)) {
      this.warnOnce("X-Forwarded-For is ignored, so customers behind a proxy share one address: set `trustedProxies`");
    }
    return address;
  }

  private trusts(address: Address | undefined): boolean {
    if (address === undefined) return this.trustsUnixPeer;
    return address !== INVALID_ADDRESS && this.networks!.check(address, familyOf(address));
  }

  private warnOnce(message: string): void {
    if (!this.hasWarned) this.log(new TidegateError("untrusted_proxy", message));
    this.hasWarned = true;
  }
}

function peerAddress(socket: Socket | undefined): Address | undefined {
  if (socket?.remoteAddress) return parseAddress(socket.remoteAddress);
  // A TCP socket that was reset keeps its local address until it is destroyed. A Unix socket never has one.
  return socket?.destroyed || socket?.localAddress ? INVALID_ADDRESS : undefined;
}

function parseNetworks(entries: string[]): BlockList {
  const networks = new BlockList();
  for (const entry of entries) {
    const [, address = "", prefix] = /^([^/]+)(?:\/(\d+))?$/.exec(entry) ?? [];
    const maxBits = isIP(address) === 4 ? 32 : 128;
    const bits = Number(prefix ?? maxBits);
    const isValid = isIP(address) !== 0 && bits <= maxBits;
    requireOption(isValid, `\`trustedProxies\` takes addresses, CIDR ranges and "unix", not "${entry}"`);
    networks.addSubnet(address, bits, familyOf(address));
  }
  return networks;
}

function familyOf(address: string): "ipv4" | "ipv6" {
  return address.includes(":") ? "ipv6" : "ipv4";
}
