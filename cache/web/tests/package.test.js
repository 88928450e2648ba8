// What `npm pack` makes, installed without Yjs: its types, and a page that each of two bundlers builds with it.

import assert from "node:assert/strict";
import fs from "node:fs";
import path from "node:path";
import { after, test } from "node:test";
import { launch, profile, serve, visit } from "./support/browser.js";
import { folder, PACKAGE, run, startDemo } from "./support/processes.js";

const project = folder();
/** @type {(name: string, ...words: string[]) => Promise<string>} */
const tool = (name, ...words) => run(path.join(PACKAGE, "node_modules/.bin", name), words, project);
/** @type {(name: string, text: string) => void} */
const write = (name, text) => fs.writeFileSync(path.join(project, name), text);

async function install() {
  write("package.json", '{ "private": true, "type": "module" }');
  const archive = await run("npm", ["pack", "--silent", "--pack-destination", project], PACKAGE);
  await run("npm", ["install", "--offline", "--no-audit", `./${archive}`], project);
}

const [demo, browser, origin] = await Promise.all([startDemo(1), launch(), serve(project), install()]);
after(() => Promise.all([demo.kill(), browser.close()]));
const options = JSON.stringify({ sites: demo.sites, token: await demo.token("user=ann"), disk: "ann" });

/** @type {(name: string, more?: string) => string} */
const program = (name, more = "") => `
  import { CacheError, open } from "flexlog-cache";
  const cache = await open({ ...${options}, ${more} });
  await (await cache.transact((tx) => tx.counter("list/${name}").add(3))).durable();
  const text = await cache.text("list/note").catch((error: unknown) => error instanceof CacheError && error.code);
  cache.on("list/", (view) => (document.title = view.counter("list/${name}") + " " + text));
  cache.addEventListener("status", (event) => event.detail.unsent.toFixed());
`;

/**
 * @param {import("node:test").TestContext} t
 * @param {string} file
 */
async function title(t, file) {
  const page = await visit(await profile(t, browser), origin + file);
  return (await page.waitForFunction(() => document.title)).jsonValue();
}

test("its types hold without Yjs and Node", async () => {
  write("typed.ts", `${program("typed")}\n// @ts-expect-error\ncache.transact((tx) => tx.counter("n").add("1"));`);
  await tool("tsc", "--strict", "--noEmit", "--skipDefaultLibCheck", "--target", "es2022", "--module", "nodenext", "typed.ts");
});

test("Vite builds a page with it as it is", async (t) => {
  write("vite.ts", program("vite"));
  write("index.html", '<script type="module" src="/vite.ts"></script>');
  await tool("vite", "build", "--base", "./");
  assert.equal(await title(t, "dist/index.html"), "3 setup");
});

test("esbuild does, given the module's address", async (t) => {
  write("esbuild.ts", `import wasm from "flexlog-cache/core.wasm";${program("esbuild", "wasm")}`);
  write("esbuild.html", '<script type="module" src="esbuild.js"></script>');
  await tool("esbuild", "esbuild.ts", "--bundle", "--format=esm", "--loader:.wasm=file", "--outdir=.");
  assert.equal(await title(t, "esbuild.html"), "3 setup");
});
