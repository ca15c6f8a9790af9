// Starts real nodes for the browser tests, on ports that the system chooses.

import { spawn } from "node:child_process";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";

/** The node binary. The simulator is in the same directory. */
export const program = process.env.TIDEGATE ?? fileURLToPath(new URL("../../target/debug/tidegate", import.meta.url));

export const TOKEN = "the-token-of-the-operators";
export const READ_TOKEN = "the-read-only-token-for-support";

/** Starts one node in each region, with the given `policies` setting. Returns them by region, and `stop`. */
export async function startCluster(regions, policies, source = '"policies.toml"', customers = undefined) {
  const cwd = mkdtempSync(join(tmpdir(), "tidegate-"));
  const write = (name, text) => writeFileSync(join(cwd, name), text, { mode: 0o600 });
  write("policies.toml", policies);
  if (customers) write("customers.csv", customers);
  write("secret", "0123456789abcdef".repeat(4));
  write("token", TOKEN);
  write("read-token", READ_TOKEN);

  const addresses = await freeUdpAddresses(regions.length);
  const children = regions.map((region, place) => {
    const settings = `
      region = "${region}"
      node = "${region}-0"
      policies = ${source}
      ${customers ? 'customers = { source = "file:customers.csv" }' : ""}
      listen = { http = "127.0.0.1:0", admin = "127.0.0.1:0", admin_token_file = "token", read_token_file = "read-token" }
      [cluster]
      listen = "${addresses[place]}"
      seeds = ${JSON.stringify(addresses.filter((_, other) => other !== place))}
      secret_file = "secret"
      regions = { ${regions.map((name) => `${name} = 1`).join(", ")} }`;
    write(`${region}.toml`, settings);
    const options = ["serve", "--config", join(cwd, `${region}.toml`), "--log-format", "json", "--enable-faults"];
    return spawn(program, options, { stdio: ["ignore", "ignore", "pipe"], env: { ...process.env, RUST_LOG: "info" } });
  });
  const ends = children.map((child) => once(child, "close"));
  const stop = async () => {
    for (const child of children) child.kill("SIGKILL");
    await Promise.allSettled(ends);
    rmSync(cwd, { recursive: true });
  };
  try {
    const nodes = await Promise.all(children.map(started));
    return { stop, write, ...Object.fromEntries(regions.map((region, place) => [region, nodes[place]])) };
  } catch (error) {
    await stop();
    throw error;
  }
}

/** Nodes need the addresses of their seeds before they start. */
async function freeUdpAddresses(count) {
  const sockets = Array.from({ length: count }, () => createSocket("udp4").bind(0, "127.0.0.1"));
  await Promise.all(sockets.map((socket) => once(socket, "listening")));
  const addresses = sockets.map((socket) => `127.0.0.1:${socket.address().port}`);
  await Promise.all(sockets.map((socket) => once(socket.close(), "close")));
  return addresses;
}

/** Resolves to the node's URLs when it accepts checks. */
function started(child) {
  return new Promise((resolve, reject) => {
    const log = [];
    createInterface(child.stderr).on("line", (line) => {
      log.push(line);
      if (!line.includes("checks are accepted")) return;
      const { admin } = JSON.parse(log.find((line) => line.includes('"started"')));
      resolve({ child, admin: `http://${admin}`, http: `http://${JSON.parse(line).http}` });
    });
    child.on("error", reject).on("close", () => reject(new Error(`the node did not start:\n${log.join("\n")}`)));
  });
}
