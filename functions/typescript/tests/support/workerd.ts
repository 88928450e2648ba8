// Runs a module in workerd. The tests of client/javascript link to this file.

import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import { build } from "esbuild";

const PACKAGE = `@cloudflare/workerd-linux-${process.arch === "x64" ? "64" : "arm64"}`;
/** This file runs as build/tests/support/workerd.js. */
export const WORKERD = fileURLToPath(new URL(`../../../node_modules/${PACKAGE}/bin/workerd`, import.meta.url));

interface Worker {
  entry: string;
  flags: string[];
  /** The environment variables that become its bindings. */
  variables: string[];
  /** What it may connect to, in CIDR notation. */
  networks: string[];
}

/** Writes the bundle and its configuration to `folder`, and returns the arguments of {@link WORKERD}. */
export async function prepareWorker(folder: string, { entry, flags, variables, networks }: Worker): Promise<string[]> {
  await build({ entryPoints: [entry], bundle: true, format: "esm", outfile: join(folder, "main.js") });
  const bindings = variables.map((name) => `(name = "${name}", fromEnvironment = "${name}")`);
  const config = `using Workerd = import "/workerd/workerd.capnp";
    const config :Workerd.Config = (
      services = [
        (name = "main", worker = (
          modules = [(name = "main.js", esModule = embed "main.js")],
          compatibilityDate = "2026-01-01",
          compatibilityFlags = ${JSON.stringify(flags)},
          bindings = [${bindings.join(", ")}],
        )),
        (name = "internet", network = (allow = ${JSON.stringify(networks)})),
      ],
      sockets = [(name = "http", address = "127.0.0.1:0", http = (), service = "main")],
    );`;
  writeFileSync(join(folder, "config.capnp"), config);
  return ["serve", "--control-fd=1", join(folder, "config.capnp")];
}

/** The worker's URL, from the first line that workerd prints. */
export function workerAddress(line: string): string {
  return `http://127.0.0.1:${JSON.parse(line).port}`;
}
