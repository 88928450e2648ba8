// Launches Chromium, and serves test pages on loopback.

import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import http from "node:http";
import path from "node:path";
import { chromium } from "playwright-core";
import { TIMEOUT_MS } from "./processes.js";

/** @import { TestContext } from "node:test" */
/** @import { Browser, BrowserContext } from "playwright-core" */

const FLAGS = [
  "--disable-gpu",
  "--disable-quic",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
];
/** @type {Record<string, string>} */
const TYPES = { ".html": "text/html", ".js": "text/javascript", ".wasm": "application/wasm" };

export function launch() {
  const files = (process.env.PATH ?? "").split(path.delimiter).map((folder) => path.join(folder, "chromium"));
  const executablePath = files.find((file) => fs.existsSync(file));
  assert(executablePath, "chromium is not on PATH: install it");
  return chromium.launch({ executablePath, args: FLAGS });
}

/**
 * Creates a browser context with its own storage. An uncaught exception in one of its pages fails the test.
 *
 * @param {TestContext} test
 * @param {Browser} browser
 */
export async function profile(test, browser) {
  const context = await browser.newContext();
  context.setDefaultTimeout(TIMEOUT_MS);
  /** @type {Error[]} */
  const errors = [];
  context.on("weberror", (error) => errors.push(error.error()));
  test.after(async () => {
    await context.close();
    assert.deepEqual(errors, []);
  });
  return context;
}

/**
 * @param {BrowserContext} context
 * @param {string} url
 */
export async function visit(context, url) {
  const page = await context.newPage();
  await page.goto(url);
  return page;
}

/**
 * Serves each file from the first folder that has it.
 *
 * @param {string[]} folders
 */
export async function serve(...folders) {
  const server = http.createServer((request, response) => {
    const { pathname } = new URL(request.url ?? "", "http://127.0.0.1");
    const file = folders.map((folder) => path.join(folder, pathname)).find((name) => fs.existsSync(name));
    const type = TYPES[path.extname(pathname)];
    if (file && type) response.writeHead(200, { "content-type": type }).end(fs.readFileSync(file));
    else response.writeHead(404).end();
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return `http://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (server.address()).port}/`;
}
