// A streaming chat endpoint with a budget of tokens. Run `npm install` here, and then `node express.mjs`.
import express from "express";
import { Client, errorHandler } from "tidegate";
import { countTokens, generate } from "./model.mjs";

const { TIDEGATE_URL = "http://127.0.0.1:18000", PORT = 8000 } = process.env;
const tidegate = new Client({ url: TIDEGATE_URL });
const app = express();

app.post("/chat", express.json(), async (req, res) => {
  const { prompt = "", max_tokens = 100 } = req.body ?? {};
  if (!Number.isInteger(max_tokens) || max_tokens < 1) return res.status(400).send("max_tokens must be 1 or more");
  const attributes = { api_key: req.get("X-API-Key") };
  if (!attributes.api_key) return res.status(401).send("X-API-Key is required");

  // Reserve the worst case. Each token is counted as it streams, so hanging up never makes the output free.
  await tidegate.reserve({ attributes, costs: { tokens: countTokens(prompt) + max_tokens } }, async (reservation) => {
    await reservation.use({ costs: { tokens: countTokens(prompt) } });
    res.set(reservation.headers).type("text");
    for await (const token of generate(prompt, max_tokens)) {
      res.write(token);
      const hasRoom = await reservation.use({ costs: { tokens: 1 } });
      if (!hasRoom || res.destroyed) break; // The budget is spent, or the customer has hung up.
    }
  });
  res.end();
});

app.use(errorHandler); // Turns a denial into a 429 with the limit's name and Retry-After.
const server = app.listen(PORT, "127.0.0.1").on("listening", () => console.log(`Port ${server.address().port}`));
