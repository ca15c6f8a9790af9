// An Express service behind the middleware, with default settings.

import { createRequire } from "node:module";

const require = createRequire(new URL("../../../clients/js/package.json", import.meta.url));
const express = require("express");
const { rateLimit } = require("tidegate");

const app = express();
app.use(rateLimit({ url: process.env.TIDEGATE_URL.split(","), key: (request) => request.get("X-API-Key") }));
app.get("/orders", (_request, response) => response.send("no orders"));
app.listen(process.env.PORT, "127.0.0.1");
