// The package as the manual installs it: its types and two bundlers without the optional peers, and later installs.

import assert from "node:assert/strict";
import fs from "node:fs";
import path from "node:path";
import { after, test } from "node:test";
import { MANUAL, runFromManual } from "./manual.js";
import { launch, profile, serve, visit } from "./support/browser.js";
import { folder, PACKAGE, run, startDemo } from "./support/processes.js";

const project = folder();
/** @type {(name: string, ...args: string[]) => Promise<string>} */
const tool = (name, ...args) => run(path.join(PACKAGE, "node_modules/.bin", name), args, project);
/** @type {(name: string, text: string) => void} */
const write = (name, text) => fs.writeFileSync(path.join(project, name), text);

async function install() {
  write("package.json", '{ "private": true, "type": "module" }');
  const checkout = folder();
  fs.mkdirSync(path.join(checkout, "cache"));
  fs.symlinkSync(PACKAGE, path.join(checkout, "cache/web"));
  let commands = /```sh\n(npm pack .*?)```/s.exec(MANUAL)?.[1];
  assert(commands, "the manual has no installation commands");
  const packages = process.env["FLEXLOG_PACKAGES"];
  if (packages) {
    await run("sh", ["-c", 'cp "$0"/flexlog-cache-*.tgz .', packages], project);
    commands = commands.replace(/^npm pack .*\n/, "");
  }
  await runFromManual(commands, project, { CHECKOUT: checkout });
  fs.rmSync(checkout, { recursive: true });
}

const [demo, browser, origin] = await Promise.all([startDemo(1), launch(), serve(project), install()]);
after(() => Promise.all([demo.kill(), browser.close()]));
const options = JSON.stringify({ sites: demo.sites, token: await demo.token("user=ann"), disk: "ann" });

/** @type {(name: string, extraOptions?: string) => string} */
const program = (name, extraOptions = "") => `
  import { CacheError, open } from "flexlog-cache";
  const cache = await open({ ...${options}, ${extraOptions} });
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

test("its types check without Yjs and Node", async () => {
  const checks = `
    // @ts-expect-error
    cache.transact((tx) => tx.counter("n").add("1"));
    interface Todo { title: string }
    declare const todo: Todo;
    cache.transact((tx) => [tx.list<Todo>("l").push(todo), tx.map<Todo>("m").get("k")?.title.length]);
    cache.transact((tx) => tx.register("r").put({ optional: undefined }));
    cache.on("l", (view) => view.list<Todo>("l").map((item) => item.value.title));
    cache.presence<Todo>("p").set(todo);
    // @ts-expect-error
    cache.transact((tx) => tx.list<Todo>("l").push({ title: 1 }));
  `;
  write("typed.ts", program("typed") + checks);
  const flags = ["--strict", "--noEmit", "--skipDefaultLibCheck", "--target", "es2022", "--module", "nodenext"];
  await tool("tsc", ...flags, "typed.ts");
});

test("Vite builds a page without configuration", async (t) => {
  write("vite.ts", program("vite"));
  write("index.html", '<script type="module" src="/vite.ts"></script>');
  await tool("vite", "build", "--base", "./");
  assert.equal(await title(t, "dist/index.html"), "3 setup");
});

test("esbuild builds a page, given the module's URL", async (t) => {
  write("esbuild.ts", `import wasm from "flexlog-cache/core.wasm";${program("esbuild", "wasm")}`);
  write("esbuild.html", '<script type="module" src="esbuild.js"></script>');
  await tool("esbuild", "esbuild.ts", "--bundle", "--format=esm", "--loader:.wasm=file", "--outdir=.");
  assert.equal(await title(t, "esbuild.html"), "3 setup");
});

test("the hooks can be bundled without Yjs and y-protocols", async () => {
  write("hooks.js", 'export * from "flexlog-cache/react";');
  assert.match(await tool("esbuild", "hooks.js", "--bundle", "--format=esm", "--external:react"), /useText/);
});

test("the installation survives later installs, and npm ci in a fresh checkout", async () => {
  await runFromManual("npm install yjs@13 y-protocols@1", project);
  const clone = folder();
  for (const file of fs.readdirSync(project).filter((name) => /^package.*\.json$|\.tgz$/.test(name))) {
    fs.copyFileSync(path.join(project, file), path.join(clone, file));
  }
  await run("npm", ["ci", "--offline", "--no-audit"], clone);
  const script = `
    import { open } from "flexlog-cache";
    import { createAwareness } from "flexlog-cache/awareness";
    const cache = await open({ ...${options}, disk: undefined });
    const doc = await cache.text("list/installed");
    console.log(createAwareness(cache, "list/installed", doc).getStates().size);
    await cache.close();
  `;
  for (const cwd of [project, clone]) {
    assert.equal(await run(process.execPath, ["--input-type=module", "--eval", script], cwd), "1");
  }
});
