// Loads the WebAssembly module, once for all caches of a page, and starts cores in it.

import init, { Core, Saves } from "../dist/core.js";
import { CacheError, messageOf } from "./error.js";

/** @import { Options } from "./api.js" */

/** @type {Promise<unknown> | undefined} */
let loading;

/** @param {Options["wasm"]} wasm */
export function loadModule(wasm) {
  loading ??= instantiate(wasm).catch((cause) => {
    loading = undefined;
    const advice =
      "serve flexlog-cache/core.wasm, and pass its URL as the option wasm; " +
      'before Vite 8, set optimizeDeps: { exclude: ["flexlog-cache"] }';
    const message = `the WebAssembly module cannot be loaded (${messageOf(cause)}): ${advice}`;
    throw new CacheError("setup", message, { cause });
  });
  return loading;
}

/** @param {Options["wasm"]} wasm */
async function instantiate(wasm) {
  const source = wasm ?? new URL("../dist/core_bg.wasm", import.meta.url);
  // Node does not fetch files, and bundlers would fail on an import of its modules.
  const isFile = source instanceof URL && source.protocol === "file:";
  const fs = isFile && globalThis.process?.getBuiltinModule("node:fs");
  return init({ module_or_path: fs ? fs.readFileSync(source) : source });
}

/** @param {Uint8Array[]} saves */
export function savesOf(saves) {
  const list = new Saves();
  for (const save of saves) list.push(save);
  return list;
}

/**
 * @param {{ sites: readonly string[], capacity: number }} settings
 * @param {Uint8Array[] | undefined} saves `undefined` without a disk.
 */
export function startCore({ sites, capacity }, saves) {
  return new Core(sites.length, capacity, saves !== undefined, randomSeed(), savesOf(saves ?? []));
}

/** Clones of a memory snapshot share the state of `crypto`, so the clocks and the kernel contribute too. */
function randomSeed() {
  const sources = [new Uint8Array(Float64Array.of(Date.now(), performance.now()).buffer)];
  try {
    // Deno would prompt its user for a permission.
    const fs = "Deno" in globalThis ? undefined : globalThis.process?.getBuiltinModule("node:fs");
    if (fs) {
      const device = fs.openSync("/dev/urandom", "r");
      const fresh = new Uint8Array(16);
      fs.readSync(device, fresh);
      fs.closeSync(device);
      sources.push(fresh);
    }
  } catch {
    // Windows and sandboxes lack the device.
  }
  const seed = crypto.getRandomValues(new Uint8Array(16));
  return seed.map((byte, at) => sources.reduce((mixed, source) => mixed ^ (source[at] ?? 0), byte));
}
