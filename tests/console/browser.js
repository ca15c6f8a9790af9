// Launches the browser for the tests.

import { execSync } from "node:child_process";
import { chromium } from "playwright-core";

/** Launches the program that CHROMIUM names, or the system's Chromium. */
export function launchBrowser() {
  const executablePath = process.env.CHROMIUM ?? execSync("command -v chromium", { encoding: "utf8" }).trim();
  return chromium.launch({ executablePath, args: ["--host-resolver-rules=MAP console.test 127.0.0.1"] });
}
