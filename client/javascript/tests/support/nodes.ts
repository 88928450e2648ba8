// Real nodes on loopback, from the program that $FLEXLOG_PROGRAM names.

import { once } from "node:events";
import { existsSync, readFileSync } from "node:fs";
import { createServer } from "node:net";
import { delimiter, join } from "node:path";

import { folder, run, start } from "./processes.js";

const PROGRAM = process.env.FLEXLOG_PROGRAM ?? "flexlog";
const SMALL = ["--shards", "1", "--area-limit", "64MiB", "--segment", "8MiB"];

/** The `skip` option of a test that needs these programs, each a path or a name on PATH. */
export function skipWithout(...programs: string[]): string | false {
  const folders = ["", ...(process.env.PATH ?? "").split(delimiter)];
  const missing = programs.find((program) => !folders.some((each) => existsSync(join(each, program))));
  if (missing === undefined) return false;
  if (process.env.FLEXLOG_REQUIRE_ALL === "1") throw new Error(`${missing} is missing: install it`);
  return `SKIPPED: ${missing} is missing`;
}

export const skipWithoutNode = skipWithout(PROGRAM);

export function flexlog(...args: string[]): Promise<string> {
  return run(PROGRAM, args);
}

/** Below the ports that the system hands out, so that it is not taken while its node is stopped. */
export async function freeAddress(): Promise<string> {
  const port = 11_000 + Math.floor(Math.random() * 20_000);
  const probe = createServer();
  try {
    await once(probe.listen(port, "127.0.0.1"), "listening");
  } catch {
    return freeAddress();
  }
  await once(probe.close(), "close");
  return `127.0.0.1:${port}`;
}

/** A process of `flexlog up` that can be killed, and started again at the same HTTP address. */
export class Node {
  readonly url: string;
  data = folder();
  readonly #args: string[];
  #process: Awaited<ReturnType<typeof start>> | undefined;
  #asAdmin: string[] = [];

  private constructor(http: string, args: string[]) {
    this.url = `http://${http}`;
    this.#args = ["--listen", "127.0.0.1:0", "--http", http, ...SMALL, ...args];
  }

  static async up(...args: string[]): Promise<Node> {
    const node = new Node(await freeAddress(), args);
    await node.start();
    return node;
  }

  async start(): Promise<void> {
    this.#process ??= await start(PROGRAM, ["up", "--dir", this.data, ...this.#args]);
  }

  /** By SIGKILL. */
  async kill(): Promise<void> {
    await this.#process?.kill();
    this.#process = undefined;
  }

  /** The port for the command, which does not speak HTTP. */
  get address(): string {
    return this.#process!.address;
  }

  command(...args: string[]): Promise<string> {
    return flexlog(...args, "--cluster", this.address, ...this.#asAdmin);
  }

  async enableRights(): Promise<void> {
    const file = join(folder(), "token");
    await this.command("rights", "enable", "--out", file);
    this.#asAdmin = ["--token", readFileSync(file, "utf8").trim()];
  }

  async token(principal: string, roles: string, prefix: string): Promise<string> {
    await this.command("role", "grant", principal, roles, prefix);
    return this.command("token", "create", principal);
  }
}
