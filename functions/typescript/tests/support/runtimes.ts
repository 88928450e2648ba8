// Serves tests/programs/functions.ts in each runtime.

import { join } from "node:path";
import type { TestContext } from "node:test";

import { ENVIRONMENT, PACKAGE, launch, newFolder, skipWithout } from "./processes.js";
import { WORKERD, prepareWorker, workerAddress } from "./workerd.js";

const DENO = join(PACKAGE, `node_modules/@deno/linux-${process.arch}-glibc/deno`);

export function program(name: string): string {
  return join(PACKAGE, `build/tests/programs/${name}.js`);
}

async function startWorkerd(t: TestContext, flags: string[]) {
  const worker = { entry: program("workerd"), flags, variables: ["FLEXLOG_SIGNING_KEY"], networks: [] };
  const started = await launch(t, WORKERD, await prepareWorker(newFolder(), worker));
  return { ...started, address: workerAddress(started.line) };
}

function startDeno(t: TestContext) {
  const env = { ...ENVIRONMENT, DENO_NO_UPDATE_CHECK: "1", DENO_DIR: newFolder() };
  const permissions = ["--allow-net=127.0.0.1", "--allow-env=FLEXLOG_SIGNING_KEY"];
  return launch(t, DENO, ["run", "--cached-only", "--no-lock", ...permissions, program("deno")], { env });
}

interface Runtime {
  name: string;
  streams: boolean;
  skip: string | false;
  start(t: TestContext): ReturnType<typeof launch>;
}

export const RUNTIMES: Runtime[] = [
  { name: "Node.js", streams: true, skip: false, start: (t) => launch(t, process.execPath, [program("node")]) },
  { name: "Lambda", streams: false, skip: false, start: (t) => launch(t, process.execPath, [program("lambda")]) },
  { name: "Deno", streams: true, skip: skipWithout(DENO), start: startDeno },
  { name: "workerd", streams: true, skip: skipWithout(WORKERD), start: (t) => startWorkerd(t, []) },
  {
    name: "workerd with nodejs_compat",
    streams: true,
    skip: skipWithout(WORKERD),
    start: (t) => startWorkerd(t, ["nodejs_compat"]),
  },
];
