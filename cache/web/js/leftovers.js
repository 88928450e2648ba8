// Collects parts that no tab has open, such as those of an earlier release. The leader merges each into its cache. If
// that needs a site, it runs the part as a second cache until all of it is durable. Then it deletes the part.

import { Driver, now } from "./driver.js";
import { CacheError, messageOf } from "./error.js";
import { savesOf, startCore } from "./module.js";
import { unpack } from "./packing.js";
import { freeParts, Part } from "./parts.js";

/** @import { Database } from "./database.js" */
/** @import { Emit } from "./driver.js" */
/** @import { Settings } from "./index.js" */

/** @typedef {{ part: Part, saves: Uint8Array[] }} Leftover */

/** A part is collected only if it is free in two consecutive scans, so that a reloading tab gets its own back. */
const SCAN_INTERVAL_MS = 2000;

export class Leftovers {
  #database;
  #settings;
  #driver;
  #emit;
  #timer;
  /** @type {string[]} */
  #freeAtLastScan = [];
  /** @type {Set<string>} Parts that are damaged or in a newer format. They are left unchanged. */
  #unreadable = new Set();
  /** @type {Set<string>} Parts that cannot be merged without a site. */
  #unmerged = new Set();
  /** @type {Set<Promise<void>>} */
  #running = new Set();
  #pause = new AbortController();
  #isStopped = false;

  /**
   * @param {Database} database
   * @param {Settings} settings
   * @param {Driver} driver
   * @param {Emit} emit
   */
  constructor(database, settings, driver, emit) {
    this.#database = database;
    this.#settings = settings;
    this.#driver = driver;
    this.#emit = emit;
    this.#timer = setInterval(() => void this.#scan(), SCAN_INTERVAL_MS);
  }

  /**
   * Locks and reads the free parts, which must be passed to `collect`.
   *
   * @param {Database} database
   * @param {(free: string[]) => string[]} select
   */
  static async read(database, select = (free) => free) {
    /** @type {Leftover[]} */
    const leftovers = [];
    // A disk failure appears in the cache's status, and the next scan tries again.
    for (const id of select(await freeParts(database).catch(() => []))) {
      const part = await Part.lock(database, id);
      try {
        if (part) {
          await part.fence(false);
          leftovers.push({ part, saves: await unpack(await part.load()) });
        }
      } catch {
        await part?.release();
      }
    }
    return leftovers;
  }

  async #scan() {
    const isOnline = this.#driver.status.site !== null;
    if (this.#driver.status.offline && this.#unmerged.size > 0) this.pause();
    const { signal } = this.#pause;
    const leftovers = await Leftovers.read(this.#database, (free) => {
      const due = free.filter((id) => this.#freeAtLastScan.includes(id) || this.#unmerged.has(id));
      this.#freeAtLastScan = free;
      return due.filter((id) => !this.#unreadable.has(id) && (isOnline || !this.#unmerged.has(id)));
    });
    this.collect(leftovers, signal);
  }

  /**
   * Starts collecting the parts. Those that need no site are merged immediately.
   *
   * @param {Leftover[]} leftovers
   */
  collect(leftovers, signal = this.#pause.signal) {
    for (const leftover of leftovers) {
      const run = this.#collect(leftover, signal).finally(() => this.#running.delete(run));
      this.#running.add(run);
    }
  }

  /**
   * @param {Leftover} leftover
   * @param {AbortSignal} signal
   */
  async #collect({ part, saves }, signal) {
    const driver = this.#driver;
    try {
      if (signal.aborted) return;
      if (driver.withUncommitted(() => driver.core.adopt(now(), savesOf(saves)))) {
        driver.schedule();
        // Not interrupted by a pause: merging the part a second time could show its writes twice.
        await driver.until(() => driver.status.saved || this.#isStopped);
        if (!this.#isStopped) await this.#database.delete(part.id);
      } else {
        this.#unmerged.add(part.id);
        const isDrained = driver.status.site !== null && (await this.#drain(part, saves, signal));
        if (isDrained) await this.#database.delete(part.id);
      }
    } catch (cause) {
      const code = cause instanceof CacheError ? cause.code : "disk";
      if (code === "damaged" || code === "newer") this.#unreadable.add(part.id);
      const message = `the writes that a closed tab left on the disk cannot be sent: ${messageOf(cause)}`;
      // Deferred, so that the application can add a listener after `open`.
      if (!signal.aborted && driver.isOpen) {
        setTimeout(() => this.#emit("error", new CacheError(code, message, { cause })));
      }
    } finally {
      await part.release();
    }
  }

  /**
   * Runs the part as a second cache to send its writes. Returns whether all of them are durable.
   *
   * @param {Part} part
   * @param {Uint8Array[]} saves
   * @param {AbortSignal} signal
   */
  async #drain(part, saves, signal) {
    const driver = new Driver(startCore(this.#settings, saves), this.#settings, part, {
      emit: (type, detail) => {
        if (type === "refused" || type === "lost") this.#emit(type, detail);
      },
    });
    const wake = () => driver.schedule();
    signal.addEventListener("abort", wake);
    await driver.until(() => signal.aborted || driver.status.undurable === 0);
    signal.removeEventListener("abort", wake);
    await driver.close();
    return driver.status.undurable === 0;
  }

  /** Stops the second caches, and releases their parts. A later scan locks them again. */
  pause() {
    if (this.#isStopped) return;
    this.#pause.abort();
    this.#pause = new AbortController();
    this.#freeAtLastScan = [];
  }

  async stop() {
    this.#isStopped = true;
    clearInterval(this.#timer);
    this.#pause.abort();
    await Promise.all(this.#running);
  }
}
