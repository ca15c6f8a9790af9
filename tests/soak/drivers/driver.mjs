// Soak test driver for the JavaScript client. driver.py describes the protocol. This driver also acts as Envoy:
//
//     {"call": "grpc", "address": "host:port", "attributes": {…}, "cost": 3}

import { connect } from "node:http2";
import { createInterface } from "node:readline";
import { Client, NotAllowedError } from "../../../clients/js/dist/index.js";

const DEADLINE_MS = 2000;
const client = new Client({ url: process.argv.slice(2), timeoutMs: DEADLINE_MS, onFailure: "closed", onError() {} });

// Intercept settlement responses, which the client does not expose.
let settlement;
const send = client.region.call.bind(client.region);
client.region.call = async (call) => {
  const answer = await send(call);
  if (call.path === "/v1/settle" && JSON.parse(call.body).final) settlement = answer.body;
  return answer;
};

const undecided = (outcome, reason) => ({ outcome, degraded: false, reason });
// Only valid for a policy that fails closed: under `degrade`, a denial with the reason `limit` may be degraded too.
const refused = (reason) => ({ outcome: "denied", degraded: /store_unavailable|overload/.test(reason), reason });

function answerOf({ outcome, decision, error }) {
  if (decision) return { outcome, degraded: decision.degraded, reason: decision.reason };
  // For store-related denials, the client only exposes the reason as the last word of the message.
  if (error.code === "store") return refused(error.message.split(" ").at(-1));
  return undecided(outcome === "invalid" ? "invalid" : "unknown", error.message);
}

async function check({ attributes, cost, key }) {
  return answerOf(await client.check({ attributes, cost, idempotencyKey: key ?? undefined }));
}

async function reserve({ attributes, cost, actual }) {
  try {
    const result = await client.reserve({ attributes, cost, ttlMs: 3000 }, async (reservation) => {
      await reservation.use({ cost: actual });
      settlement = undefined; // Forget the previous reservation.
      return reservation.result;
    });
    return { ...answerOf(result), settled: settlement?.degraded === false };
  } catch (error) {
    if (!(error instanceof NotAllowedError)) throw error;
    return { ...answerOf(error.result), settled: false };
  }
}

// Protobuf encoders for varints and length-delimited fields.
const varint = (n) => (n < 128 ? [n] : [128 + (n % 128), ...varint(Math.floor(n / 128))]);
const field = (number, value, bytes = Buffer.from(value)) => [number * 8 + 2, ...varint(bytes.length), ...bytes];

/** Calls `ShouldRateLimit` of crates/envoy/proto/rate_limit.proto, on a connection of its own. */
async function grpc({ address, attributes, cost }) {
  const entries = Object.entries(attributes).map(([key, value]) => field(1, [...field(1, key), ...field(2, value)]));
  const message = [...field(1, "soak"), ...field(2, [...entries.flat(), ...field(3, [8, ...varint(cost)])])];
  const frame = Buffer.from([0, 0, 0, 0, 0, ...message]);
  frame.writeUInt32BE(message.length, 1);

  const session = connect(`http://${address}`).on("error", () => {}); // The stream reports it too.
  const deadline = setTimeout(() => session.destroy(new Error("no answer in time")), DEADLINE_MS);
  const path = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
  const headers = { "content-type": "application/grpc", "grpc-timeout": `${DEADLINE_MS}m` };
  const stream = session.request({ ":method": "POST", ":path": path, ...headers }).end(frame);
  let [body, status] = ["", {}];
  stream.on("data", (bytes) => (body += bytes.toString("latin1")));
  for (const event of ["response", "trailers"]) stream.on(event, (fields) => (status = fields));
  const failure = await new Promise((resolve) => stream.on("error", resolve).on("close", resolve));
  clearTimeout(deadline);
  session.destroy();

  if (["3", "12"].includes(status["grpc-status"])) return undecided("invalid", status["grpc-message"]);
  if (status["grpc-status"] !== "0") return undecided("unknown", failure?.message ?? "no decision");
  // The message begins with `overall_code`. It does not show whether an admission is degraded.
  if (body.startsWith("\x08\x01", 5)) return { outcome: "admitted", degraded: null, reason: null };
  const [, length, rest] = /tidegate-reason\x12(.)(.*)/s.exec(body) ?? [];
  return rest ? refused(rest.slice(0, length.charCodeAt(0))) : undecided("invalid", "refused without a reason");
}

for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  console.log(JSON.stringify(await { check, reserve, grpc }[request.call](request)));
}
client.close();
