// This file is only compiled. It shows that the package's types are compatible with each framework.

import { ThrottlerModule } from "@nestjs/throttler";
import express, { type Request, type Response } from "express";
import { rateLimit as expressRateLimit } from "express-rate-limit";
import Fastify from "fastify";
import { rateLimiter } from "hono-rate-limiter";
import { createServer } from "node:http";
import { Client, errorHandler, rateLimit, TestClient, TidegateStore, TidegateThrottlerStorage } from "tidegate";
import { errorHandler as fastifyErrorHandler, rateLimit as plugin } from "tidegate/fastify";

const url = "http://127.0.0.1:8080";
const app = express();
app.use(rateLimit({ url, key: (req) => req.headers["x-api-key"] }));
app.use(rateLimit<Request, Response>({ url, key: (req) => req.get("a"), handler: (_, res) => res.sendStatus(429) }));
app.use(expressRateLimit({ store: new TidegateStore({ url, token: "t", prefix: "login" }) }));
rateLimiter({ keyGenerator: () => "k", store: new TidegateStore() });
Fastify().register(plugin, { url, key: (request) => ({ user: request.headers["x-user"] }) });
app.use(rateLimit({ url, cost: (_req, _res, route) => route.length, unavailableMessage: { error: "later" } }));
Fastify().register(plugin, { url, skip: (_request, _reply, route) => route.startsWith("/health") });
app.use(rateLimit({ url, onFailure: (_req, _res, route) => (route === "/login" ? "closed" : "open") }));
app.use(rateLimit({ client: new Client({ url }), onFailure: "closed" }));
app.use(rateLimit({ url, trustedProxies: ["10.0.0.0/8", "unix"], connectTimeoutMs: 200 }));
ThrottlerModule.forRoot({ throttlers: [], storage: new TidegateThrottlerStorage() });
app.use(errorHandler);
Fastify().setErrorHandler(fastifyErrorHandler);

const client = new Client({ url });
const result = await client.check({ attributes: { route: "/login" }, onFailure: "closed" });
if (!result.allowed) console.log(result.problem.status);
await result.release();
const hasRoom: boolean = await client.reserve({ attributes: {} }, (reservation) => reservation.use({ cost: 1 }));
await using reservation = await client.reserve({ attributes: {}, costs: { tokens: 800 } });

const limit = rateLimit({ client: new Client({ url }) });
createServer((req, res) => limit(req, res, () => res.end()));

// @ts-expect-error The node's policy has the limit.
rateLimit({ url, limit: 5 });

express().use(rateLimit(), rateLimit({ client: new TestClient() }));
await new Client().close();
