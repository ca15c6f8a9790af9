import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

const read = (path) => readFileSync(new URL(path, import.meta.url), "utf8");

test("the package has its own licences, and its scripts need no file outside it", () => {
  assert.match(read("../LICENSE-APACHE"), /Apache License/);
  assert.match(read("../LICENSE-MIT"), /Permission is hereby granted/);
  for (const script of Object.values(JSON.parse(read("../package.json")).scripts)) assert.ok(!script.includes("../"));
});
