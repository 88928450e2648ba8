// The same cases in Node.js, workerd and Chromium, against real nodes.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { json } from "node:stream/consumers";
import { type TestContext, test } from "node:test";

import { build } from "esbuild";

import { CASES, runCase } from "./cases/index.js";
import type { Controls, Setup } from "./cases/kit.js";
import { launch, profile, serve, visit } from "./support/browser.js";
import { Node, freeAddress, skipWithout, skipWithoutNode } from "./support/nodes.js";
import { TIMEOUT_MS, eventually, folder, killOnExit } from "./support/processes.js";
import { Proxy, listen } from "./support/proxy.js";
import { WORKERD, prepareWorker, workerAddress } from "./support/workerd.js";

const site = folder();
const origin = new URL(await serve(site)).origin;

function controlsOf(node: Node, secured: Node, proxy: Proxy): Controls {
  return {
    kill: () => node.kill(),
    start: () => node.start(),
    addFaults: async (...faults) => void proxy.faults.push(...faults),
    keepConnections: async () => void (proxy.keepsAlive = true),
    awaitRelayed: (text) => eventually(() => proxy.relayed.includes(text)),
    token: (principal, roles, prefix) => secured.token(principal, roles, prefix),
    revoke: async (token) => void (await secured.command("token", "revoke", token)),
  };
}

function serveControls(controls: Controls) {
  return listen(async (request, response) => {
    const control = controls[request.url!.slice(1) as keyof Controls] as (...args: unknown[]) => Promise<unknown>;
    response.setHeader("access-control-allow-origin", "*").setHeader("connection", "close");
    await control(...((await json(request)) as unknown[])).then(
      (result) => response.end(result),
      (error: unknown) => response.writeHead(500).end(String(error)),
    );
  });
}

/** Runs each case as a subtest, and returns the URL of the node. */
async function runCases(t: TestContext, runtime: Setup["runtime"], run: (setup: Setup) => Promise<void>) {
  const [node, secured] = await Promise.all([Node.up("--http-origin", origin), Node.up("--http-origin", origin)]);
  t.after(() => Promise.all([node.kill(), secured.kill()]));
  await secured.enableRights();
  const fixed = { node: node.url, secured: secured.url, unreachable: `http://${await freeAddress()}` };
  for (const [index, title] of Object.keys(CASES).entries()) {
    await t.test(title, { timeout: TIMEOUT_MS }, async (subtest) => {
      const proxy = new Proxy(node.url);
      const servers = await Promise.all([listen(proxy.listener), serveControls(controlsOf(node, secured, proxy))]);
      subtest.after(() => servers.forEach((server) => server.close()));
      const urls = { ...fixed, proxy: servers[0].url, controls: servers[1].url };
      await run({ runtime, title, name: `case-${index}`, urls });
      assert.deepEqual(proxy.faults, []);
    });
  }
  return node.url;
}

test("Node.js", { skip: skipWithoutNode }, async (t) => {
  await runCases(t, "Node.js", runCase);
});

/** Returns a function that sends the worker a request. */
async function startWorker(t: TestContext, flags: string[]) {
  const entry = join(import.meta.dirname, "support/worker.js");
  const args = await prepareWorker(folder(), { entry, flags, variables: [], networks: ["127.0.0.1/32"] });
  // It logs every broken connection.
  const child = spawn(WORKERD, args, { stdio: ["ignore", "pipe", "ignore"] });
  t.after(killOnExit(child));
  const [line] = await once(createInterface(child.stdout), "line");
  return async (path: string, body: string) => {
    const response = await fetch(workerAddress(line) + path, { method: "POST", body });
    const text = await response.text();
    assert(response.ok, text);
    return text;
  };
}

test("workerd", { skip: skipWithoutNode || skipWithout(WORKERD) }, async (t) => {
  const post = await startWorker(t, []);
  const url = await runCases(t, "workerd", async (setup) => void (await post("/case", JSON.stringify(setup))));

  await t.test("requests share a client", async () => {
    const first = await post("/shared", url);
    const others = await Promise.all(Array.from({ length: 100 }, () => post("/shared", url)));
    assert.equal(new Set([first, ...others]).size, 101);
  });

  await t.test("an old compatibility date, without the option `cache` and without `navigator`", async (subtest) => {
    const postToOld = await startWorker(subtest, ["cache_option_disabled", "no_global_navigator"]);
    assert.notEqual(await postToOld("/shared", url), await postToOld("/shared", url));
  });
});

test("Chromium", { skip: skipWithoutNode || skipWithout("chromium") }, async (t) => {
  const entryPoints = [join(import.meta.dirname, "cases/index.js")];
  await build({ entryPoints, bundle: true, format: "iife", globalName: "cases", outfile: join(site, "cases.js") });
  writeFileSync(join(site, "index.html"), '<!doctype html><meta charset="utf-8"><script src="cases.js"></script>');
  const browser = await launch();
  t.after(() => browser.close());
  const page = await visit(await profile(t, browser), `${origin}/index.html`);
  await runCases(t, "Chromium", (setup) => page.evaluate(`cases.runCase(${JSON.stringify(setup)})`));
});
