// The packed package in a project outside the checkout, with the manual's code and the tutorial's commands.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { copyFileSync, mkdirSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import { join } from "node:path";
import { type TestContext, before, test } from "node:test";

import { DOCS, ENVIRONMENT, PACKAGE, PROGRAMS, WORKER } from "./support/processes.js";
import { eventually, newFolder, run, skipWithout } from "./support/processes.js";

const project = newFolder();
const inProject = { cwd: project, env: ENVIRONMENT };

function blocksOf(page: string): { language: string; code: string }[] {
  const matches = readFileSync(join(DOCS, page), "utf8").matchAll(/^```(\w+)\n(.*?)^```$/gms);
  return [...matches].map(([, language = "", code = ""]) => ({ language, code }));
}

const tutorial = blocksOf("start/functions-typescript.md");

before(async () => {
  // The package is built already, and other tests are using its files.
  const { stdout } = await run("npm", ["pack", "--ignore-scripts", "--pack-destination", project], { cwd: PACKAGE });
  writeFileSync(join(project, "package.json"), '{"type": "module"}');
  const archive = join(process.env.FLEXLOG_PACKAGES ?? project, stdout.trim());
  await run("npm", ["install", "--offline", "--no-audit", "--no-fund", archive], inProject);
  mkdirSync(join(project, "node_modules/@types"));
  symlinkSync(join(PACKAGE, "node_modules/@types/node"), join(project, "node_modules/@types/node"));
  copyFileSync(join(PACKAGE, "tests/programs/types.ts"), join(project, "types.ts"));
  for (const [index, { language, code }] of [...tutorial, ...blocksOf("develop/typescript.md")].entries()) {
    if (language === "ts") writeFileSync(join(project, /^\/\/ (\S+\.ts)\n/.exec(code)?.[1] ?? `${index}.ts`), code);
  }
});

test("the manual's code type-checks against the installed package", async () => {
  const compilerOptions = { strict: true, exactOptionalPropertyTypes: true, noEmit: true, skipDefaultLibCheck: true };
  const modules = {
    target: "es2022",
    lib: ["es2022"],
    module: "nodenext",
    allowImportingTsExtensions: true,
    types: ["node"],
  };
  writeFileSync(
    join(project, "tsconfig.json"),
    JSON.stringify({ compilerOptions: { ...compilerOptions, ...modules } }),
  );
  const { stdout } = await run(join(PACKAGE, "node_modules/.bin/tsc"), [], inProject).catch((error) => error);
  assert.equal(stdout, "");
});

async function freePort(): Promise<string> {
  const server = createServer();
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as AddressInfo;
  await once(server.close(), "close");
  return String(port);
}

/** Opens a shell, and returns a function that runs commands in it and returns their output. */
function openShell(t: TestContext, port: string): (commands: string) => Promise<string> {
  const env = { ...ENVIRONMENT, PORT: port, PATH: `${PROGRAMS}:${process.env.PATH}` };
  const shell = spawn("bash", { cwd: project, env });
  t.after(async () => {
    shell.stdin.end("kill -9 $(jobs -p); wait\n");
    await once(shell, "exit");
  });
  let output = "";
  let errors = "";
  shell.stdout.on("data", (chunk) => (output += chunk));
  shell.stderr.on("data", (chunk) => (errors += chunk));
  return async (commands) => {
    output = "";
    shell.stdin.write(`${commands}echo "[status $?]"\n`);
    // The reader waits for each server's `ready`, too.
    const servers = commands.match(/ & /g)?.length ?? 0;
    await eventually(() => {
      const isDone = output.includes("[status") && (output.match(/ready /g)?.length ?? 0) >= servers;
      assert.ok(isDone, `${commands}${output}${errors}`);
    });
    assert.match(output, /\[status 0\]/, `${commands}${output}${errors}`);
    return output.replace("[status 0]", "").trim();
  };
}

test("the tutorial works as written", { skip: skipWithout(WORKER) }, async (t) => {
  const workerPort = await freePort();
  const handlerPort = await freePort();
  const shell = openShell(t, handlerPort);
  // The first commands install the programs, which `before` has done without the network.
  const first = tutorial.findIndex(({ language }) => language === "ts");
  let checks = 0;
  for (const [index, { language, code }] of tutorial.entries()) {
    if (index < first || language !== "sh") continue;
    const commands = code.replaceAll("8080", workerPort).replaceAll("9080", handlerPort);
    const shown = tutorial[index + 1];
    const step = async () => {
      const output = await shell(commands);
      if (shown?.language !== "text") return;
      assert.equal(output.replace(/\b[0-9a-f]{32}\b/g, "ID"), shown.code.trim());
      checks++;
    };
    // A reader is slower than the call whose file they look at.
    await (code.startsWith("cat ") ? eventually(step) : step());
  }
  assert.equal(checks, tutorial.filter(({ language }) => language === "text").length);
});
