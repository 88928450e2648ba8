import type { Definition, Implementation } from "./definitions.js";
import { SDK, type Start } from "./protocol.js";

/** The functions that a handler serves. */
export class Catalog {
  /** The reply to `describe`. */
  readonly manifest: string;
  readonly #functions = new Map<string, Implementation>();
  readonly #version: number | undefined;

  constructor(definitions: readonly Definition[], version: number | undefined, streaming: boolean) {
    if (!Array.isArray(definitions)) throw new TypeError("the option 'functions' must be an array of functions");
    if (version !== undefined && !(Number.isInteger(version) && version >= 1 && version < 2 ** 32)) {
      throw new TypeError(`invalid version ${version}: expected an integer from 1 to 2^32 - 1`);
    }
    for (const { name, implementation } of definitions) {
      if (!implementation) throw new TypeError(`'${name}' has no code to serve: define it with fn(name, code)`);
      if (this.#functions.has(name)) throw new TypeError(`two functions are named '${name}': rename one`);
      this.#functions.set(name, implementation);
    }
    const functions = [...this.#functions].map(([name, { isKeyed, limits }]) => {
      return { name, keyed: isKeyed, limits: limits.length > 0 ? limits : undefined };
    });
    const manifest = { protocol: 2, revision: 3, sdk: SDK, version, streaming, functions };
    this.manifest = `${JSON.stringify({ manifest })}\n`;
    this.#version = version;
  }

  /** The code for a call, or the reason why this handler cannot run it. */
  find({ function: name, version, key }: Start): Implementation | string {
    const advice = "Serve the call's code at this URL again, or retry the call on another version";
    const found = this.#functions.get(name);
    if (found === undefined) return `the handler has no function '${name}'. ${advice}`;
    if (this.#version !== undefined && version !== this.#version) {
      return `the call needs version ${version} of '${name}', but the handler has version ${this.#version}. ${advice}`;
    }
    if (found.isKeyed !== (typeof key === "string")) {
      const mismatch = found.isKeyed ? "is keyed, but the call has no key" : "is not keyed, but the call has a key";
      return `function '${name}' ${mismatch}. ${advice}`;
    }
    return found;
  }
}
