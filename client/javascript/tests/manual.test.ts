// The package as the tutorial installs it in a project outside the checkout, and the tutorial's program.

import assert from "node:assert/strict";
import { cpSync, existsSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { type TestContext, test } from "node:test";

import { Node, skipWithoutNode as skip } from "./support/nodes.js";
import { folder, run } from "./support/processes.js";

const CHECKOUT = process.env.FLEXLOG_CHECKOUT!;
const TOOLS = join(import.meta.dirname, "../../node_modules");
const PAGE = readFileSync(join(CHECKOUT, "docs/start/javascript.md"), "utf8");

function blocks(language: string): string[] {
  return [...PAGE.matchAll(/^```(\w+)\n(.*?)^```$/gms)]
    .filter((match) => match[1] === language)
    .map((match) => match[2]!);
}

/** A repository with the working tree's package, and with the files at the root that affect packing. */
async function newCheckout(): Promise<string> {
  const checkout = folder();
  for (const path of ["package.json", ".gitignore", "LICENSE", "README.md", "client/javascript"]) {
    cpSync(join(CHECKOUT, path), join(checkout, path), { recursive: true, verbatimSymlinks: true });
  }
  const commit = "git -c user.name=test -c user.email=test@flexlog.invalid commit --quiet --message test";
  await run("sh", ["-ec", `git init --quiet; git add .; ${commit}`], checkout);
  return checkout;
}

/** Runs the page's commands that begin with `start`, and returns the new project. */
async function install(start: string, checkout: string): Promise<string> {
  const block = blocks("sh").find((commands) => commands.startsWith(start));
  assert(block, `the page has no commands that begin with '${start}'`);
  let commands = block.replace("git+URL", `git+file://${checkout}`);
  if (process.env.FLEXLOG_PACKAGES) commands = commands.replace(/^npm pack .*/, 'cp "$FLEXLOG_PACKAGES"/*.tgz .');
  const project = folder();
  writeFileSync(join(project, "package.json"), "{}");
  await run("env", [`CHECKOUT=${checkout}`, "sh", "-ec", commands], project);
  return project;
}

async function runTutorial(t: TestContext, project: string): Promise<void> {
  const node = await Node.up();
  t.after(() => node.kill());
  writeFileSync(join(project, "orders.mjs"), blocks("js").join(""));
  const printed = await run("env", [`FLEXLOG_URL=${node.url}`, process.execPath, "orders.mjs"], project);
  assert.equal(printed, blocks("text").join("").trim());
}

test("the tutorial works with the package from a git URL", { skip }, async (t) => {
  await runTutorial(t, await install("npm install git+", await newCheckout()));
});

test("the tutorial works with an archive, and its types hold with and without a browser's", { skip }, async (t) => {
  const checkout = await newCheckout();
  const project = await install("npm pack", checkout);
  assert.equal(await run("git", ["status", "--porcelain"], checkout), "");
  rmSync(checkout, { recursive: true });
  assert.deepEqual(readdirSync(join(project, "node_modules")), [".package-lock.json", "flexlog"]);
  assert(existsSync(join(project, "node_modules/flexlog/LICENSE")));
  await runTutorial(t, project);

  const misuse = ["append({ id: 1 })", 'append("a", { tags: "ann" })', 'appendBatch("abc")', "read(1.1)"];
  const refused = misuse.map((call) => `// @ts-expect-error\nawait orders.${call};\n`);
  writeFileSync(join(project, "orders.mts"), [...blocks("js"), ...refused].join(""));
  const common = [
    "--strict",
    "--exactOptionalPropertyTypes",
    "--noEmit",
    "--skipDefaultLibCheck",
    "--module",
    "nodenext",
  ];
  for (const globals of [
    ["--lib", "es2022,dom"],
    ["--lib", "es2022", "--typeRoots", join(TOOLS, "@types"), "--types", "node"],
  ]) {
    const checked = run(join(TOOLS, ".bin/tsc"), [...common, ...globals, "orders.mts"], project);
    assert.equal(await checked.catch((error) => error.stdout || error.message), "");
  }
});
