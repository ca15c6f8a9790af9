// An Express service for `scripts/bench clients`: node service.mjs nothing|redis|client URL --listen HOST:PORT

import express from "express";
import { Redis } from "ioredis";
import { parseArgs } from "node:util";
import { RateLimiterRedis } from "rate-limiter-flexible";
import { rateLimit } from "tidegate";

const POINTS = 1e9;
const key = (request) => request.headers["x-api-key"];

const limiters = {
  nothing: () => [],
  client: (url) => [rateLimit({ url, key, timeoutMs: 1000, onFailure: "closed" })],
  redis(url) {
    const limiter = new RateLimiterRedis({ storeClient: new Redis(url), points: POINTS, duration: 3600 });
    const middleware = (request, response, next) => {
      limiter.consume(key(request)).then(
        ({ remainingPoints, msBeforeNext }) => {
          response.setHeader("X-RateLimit-Limit", POINTS);
          response.setHeader("X-RateLimit-Remaining", remainingPoints);
          response.setHeader("X-RateLimit-Reset", Math.ceil((Date.now() + msBeforeNext) / 1000));
          next();
        },
        (denial) => response.sendStatus(denial instanceof Error ? 503 : 429),
      );
    };
    return [middleware];
  },
};

const { values, positionals } = parseArgs({ allowPositionals: true, options: { listen: { type: "string" } } });
const [name, url] = positionals;
if (!Object.hasOwn(limiters, name) || !values.listen) {
  throw new Error("usage: service.mjs nothing|redis|client URL --listen HOST:PORT");
}
const { hostname, port } = new URL(`http://${values.listen}`);
const app = express();
for (const middleware of limiters[name](url)) app.use(middleware);
app.get("/api/orders", (_request, response) => response.send("no orders"));
app.listen(port, hostname);
