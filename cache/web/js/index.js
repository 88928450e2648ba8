// The package's entry: checks the options, reads the disk, and starts a cache. `api.d.ts` describes the interface.

import { Cache } from "./cache.js";
import { Database, deleteDatabase } from "./database.js";
import { CacheError, invalid, messageOf } from "./error.js";
import { loadModule, startCore } from "./module.js";
import { unpack } from "./packing.js";
import { joinPart } from "./parts.js";
import { importYjs } from "./texts.js";

/** @import * as api from "./api.js" */

/** @typedef {import("./sockets.js").Network & { capacity: number, omitUndefined: boolean }} Settings */

export { CacheError };

/**
 * @param {api.Options} options
 * @returns {Settings}
 */
function parseOptions(options) {
  const { sites, token, disk, capacity = 512, WebSocket = globalThis.WebSocket } = options ?? {};
  if (!Array.isArray(sites) || sites.length === 0 || !sites.every((site) => /^wss?:\/\//.test(site))) {
    throw invalid('invalid option sites: expected a list of addresses such as ["wss://example.org/cache"]');
  }
  if (typeof token !== "string" && typeof token !== "function") {
    throw invalid("the option token is missing: pass a string, or a function that fetches one");
  }
  const isDisk =
    typeof disk === "string" ? disk !== "" : typeof disk?.load === "function" && typeof disk.save === "function";
  if (disk !== undefined && !isDisk) {
    throw invalid("invalid option disk: expected a name, or an object with load and save");
  }
  if (!(capacity >= 0)) throw invalid(`invalid option capacity ${capacity}: expected a number of objects`);
  if (!WebSocket) throw invalid("WebSocket is undefined: set the option WebSocket to the class from the package ws");
  return {
    sites: sites.map(String),
    token: typeof token === "string" ? () => token : token,
    omitUndefined: options.omitUndefined === true,
    capacity: Math.min(capacity, 2 ** 31),
    WebSocket: /** @type {typeof globalThis.WebSocket} */ (WebSocket),
  };
}

/**
 * @param {string} context
 * @param {unknown} cause
 */
function diskError(context, cause) {
  if (cause instanceof CacheError) return new CacheError(cause.code, `${context}: ${cause.message}`);
  const advice = "check that storage is allowed and has free space";
  return new CacheError("disk", `${context} (${messageOf(cause)}): ${advice}`, { cause });
}

function checkBrowser() {
  if (!globalThis.indexedDB || !globalThis.navigator?.locks) {
    const advice = "serve the page over https or from localhost; outside a browser, pass an object with load and save";
    throw new CacheError("disk", `a named disk needs IndexedDB and Web Locks: ${advice}`);
  }
}

/**
 * @param {Settings} settings
 * @param {string} name
 */
async function openInBrowser(settings, name) {
  checkBrowser();
  const database = new Database(name);
  /** @type {Set<string>} */
  const damaged = new Set();
  for (;;) {
    let part;
    try {
      part = await joinPart(database, damaged);
      return await Cache.join(startCore(settings, []), settings, part);
    } catch (error) {
      // Other parts may have writes to send. The damaged one is then reported as an `error` event.
      const id = error instanceof CacheError && error.code === "damaged" ? part?.id : undefined;
      if (id !== undefined) {
        damaged.add(id);
        if ((await database.parts()).some((other) => !damaged.has(other))) continue;
      }
      database.close();
      throw diskError(`the disk '${name}' cannot be opened`, error);
    }
  }
}

/** @param {string} name */
async function checkDurable(name) {
  const database = new Database(name);
  const count = await database.undurable().finally(() => database.close());
  if (count > 0) {
    const advice = "let a tab send them, or pass { force: true }";
    throw new CacheError("undurable", `${count} writes on it are not durable: ${advice}`);
  }
}

/** @type {typeof api.open} */
export async function open(options) {
  const settings = parseOptions(options);
  const { disk, wasm } = options;
  // Bundlers make Yjs a separate file, which a page cannot fetch once it is offline. Only texts report its absence.
  await Promise.all([loadModule(wasm), "location" in globalThis && importYjs().catch(() => {})]);
  if (typeof disk === "string") return openInBrowser(settings, disk);
  try {
    const saves = disk && (await unpack(await disk.load()));
    return new Cache(startCore(settings, saves), settings, disk);
  } catch (error) {
    throw diskError("the disk cannot be opened", error);
  }
}

/** @type {typeof api.deleteDisk} */
export async function deleteDisk(name, { force = false } = {}) {
  if (typeof name !== "string") throw invalid("deleteDisk expects a name: pass the value of the option disk");
  checkBrowser();
  try {
    if (!force) await checkDurable(name);
    await deleteDatabase(name);
  } catch (error) {
    throw diskError(`the disk '${name}' cannot be deleted`, error);
  }
}
