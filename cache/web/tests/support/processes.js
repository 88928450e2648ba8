// Real logs and sites on loopback, from the programs that $FLEXLOG_PROGRAM and $FLEXLOG_CACHE_SITE name.

import { execFile, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import os from "node:os";
import path from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

export const PACKAGE = path.resolve(import.meta.dirname, "../..");
/** The limit for any single wait, generous enough for a loaded machine. */
export const TIMEOUT_MS = 60_000;

/** @type {Set<import("node:child_process").ChildProcess>} */
const children = new Set();
const scratch = fs.mkdtempSync(path.join(os.tmpdir(), "flexlog-cache-"));
process.on("exit", () => {
  for (const child of children) child.kill("SIGKILL");
  fs.rmSync(scratch, { recursive: true, force: true, maxRetries: 10 });
});
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));

/** A new folder, which is removed at the end. */
export const folder = () => fs.mkdtempSync(path.join(scratch, "data-"));

/** @param {"FLEXLOG_PROGRAM" | "FLEXLOG_CACHE_SITE"} variable */
function program(variable) {
  const file = process.env[variable];
  if (!file) throw new Error(`$${variable} is not set: run ci/cache-web`);
  return file;
}

/**
 * Runs a program, which must succeed, and returns its output.
 *
 * @param {string} file
 * @param {string[]} args
 * @param {string} [cwd]
 */
export async function run(file, args, cwd) {
  return (await promisify(execFile)(file, args, { cwd })).stdout.trim();
}

/**
 * Ensures that a child does not outlive this process, and returns a function that kills it.
 *
 * @param {import("node:child_process").ChildProcess} child
 */
export function killOnExit(child) {
  children.add(child);
  const exited = once(child, "exit");
  return async () => {
    child.kill("SIGKILL");
    await exited;
    children.delete(child);
  };
}

/**
 * Starts a program that prints `ready ADDRESS`.
 *
 * @param {string} file
 * @param {string[]} args
 */
export async function start(file, args) {
  const child = spawn(file, args, { stdio: ["ignore", "pipe", "pipe"] });
  const kill = killOnExit(child);
  let log = "";
  child.stderr.on("data", (text) => (log = (log + text).slice(-10_000)));
  for await (const line of createInterface(child.stdout)) {
    if (!line.startsWith("ready ")) continue;
    child.stdout.resume();
    return { address: line.split(" ").at(-1) ?? "", kill };
  }
  throw new Error(`${args.join(" ")} did not start: ${log}`);
}

/**
 * Polls until a condition holds, for changes that have no event.
 *
 * @param {() => unknown} isDone
 */
export async function eventually(isDone) {
  for (const end = Date.now() + TIMEOUT_MS; !(await isDone()); await sleep(20)) {
    if (Date.now() > end) throw new Error(`timed out waiting for: ${String(isDone)}`);
  }
}

/**
 * Starts `flexlog-cache-site demo`.
 *
 * @param {number} count The number of sites.
 * @param {string[]} extraArgs By default it serves this package, not the one that it embeds.
 */
export async function startDemo(count = 2, extraArgs = ["--web", PACKAGE]) {
  const args = ["demo", "--dir", folder(), "--listen", "127.0.0.1:0", "--sites", String(count), ...extraArgs];
  const { address: url, kill } = await start(program("FLEXLOG_CACHE_SITE"), args);
  /** @type {[string, string]} */
  const sites = await (await fetch(`${url}sites`)).json();
  /** @param {string} query Such as `user=ann&write=list/1/`. */
  const token = async (query) => (await fetch(`${url}token?${query}`)).text();
  return { url, sites, token, kill };
}

/**
 * Starts sites as separate processes, each with its own log process.
 *
 * @param {number} count
 */
export async function startSites(count) {
  const site = program("FLEXLOG_CACHE_SITE");
  const key = path.join(folder(), "key");
  fs.writeFileSync(key, randomBytes(32).toString("hex"), { mode: 0o600 });
  const small = ["--shards", "1", "--area-limit", "64MiB", "--segment", "8MiB"];
  const startLog = () =>
    start(program("FLEXLOG_PROGRAM"), ["up", "--dir", folder(), "--listen", "127.0.0.1:0", ...small]);
  const logs = await Promise.all(Array.from({ length: count }, startLog));
  const started = [...logs];
  /** @param {string} log */
  const up = async (log) => {
    const child = await start(site, ["up", "--cluster", log, "--listen", "127.0.0.1:0", "--key", key]);
    started.push(child);
    return { ...child, log };
  };
  const sites = [];
  for (const { address: log } of logs) {
    await run(site, sites[0] ? ["add", "--cluster", log, "--from", sites[0].log] : ["init", "--cluster", log]);
    const child = await up(log);
    await eventually(async () => (await fetch(new URL("/health", child.address.replace("ws:", "http:")))).ok);
    sites.push(child);
  }
  const token = await run(site, ["token", "--key", key, "--who", "ann", "--read", "list/", "--write", "list/"]);
  /** @type {(...args: string[]) => Promise<string>} */
  const command = (...args) => run(site, args);
  return { sites, logs, token, up, command, kill: () => Promise.all(started.map((child) => child.kill())) };
}
