import express from "express";
import express4 from "express4";
import Fastify from "fastify";
import { createServer } from "node:http";
import { rateLimit } from "tidegate";
import { rateLimit as plugin } from "tidegate/fastify";
import { listen } from "./http.mjs";

const ok = () => "ok";
const withExpress =
  (create) =>
  (t, options, handle = ok) => {
    const app = create()
      .set("env", "test")
      .use(rateLimit(options), (request, response) => response.send(handle(request)));
    return listen(t, createServer(app));
  };

/** For each framework, a function that starts a limited service and returns its URL. */
export const services = {
  express5: withExpress(express),
  express4: withExpress(express4),
  plain(t, options, handle = ok) {
    const limit = rateLimit(options);
    const server = createServer((request, response) =>
      limit(request, response, (error) => (error ? response.writeHead(500).end() : response.end(handle(request)))),
    );
    return listen(t, server);
  },
  async fastify(t, options, handle = ok, settings = {}) {
    const app = Fastify(settings)
      .register(plugin, options)
      .get("/*", async (request) => handle(request));
    await app.ready();
    return listen(t, app.server);
  },
};
