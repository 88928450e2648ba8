// Sends what closed tabs have left. While this tab is online it runs each free part as a second cache, until all of it is durable,
// and then deletes it.

import { Driver } from "./driver.js";
import { CacheError, messageOf } from "./error.js";
import { startCore } from "./module.js";
import { unpack } from "./packing.js";
import { freeParts, Part } from "./parts.js";

/** @import { Database } from "./database.js" */
/** @import { Emit } from "./driver.js" */
/** @import { Settings } from "./index.js" */

/** Milliseconds between looks. A part is taken if it is free at two in a row, so that a tab that reloads gets its own back. */
const PERIOD = 2000;
/** So many parts are run at once. */
const AT_ONCE = 4;

export class Leftovers {
  #database;
  #settings;
  #isOnline;
  #emit;
  #timer;
  /** Where a tab that comes back asks for its part. */
  #channel;
  /** @type {string[]} Free at the last look. */
  #free = [];
  /** @type {Set<string>} These are left as they are. */
  #unreadable = new Set();
  /** @type {Set<Promise<void>>} */
  #running = new Set();
  #pause = new AbortController();

  /**
   * @param {Database} database
   * @param {Settings} settings
   * @param {() => boolean} isOnline
   * @param {Emit} emit
   */
  constructor(database, settings, isOnline, emit) {
    this.#database = database;
    this.#settings = settings;
    this.#isOnline = isOnline;
    this.#emit = emit;
    this.#timer = setInterval(() => void this.#look(), PERIOD);
    this.#channel = new BroadcastChannel(database.name);
    this.#channel.addEventListener("message", () => this.pause());
  }

  async #look() {
    if (!this.#isOnline()) return this.pause();
    const { signal } = this.#pause;
    // A disk that fails shows in the status of this tab's own cache.
    const free = await freeParts(this.#database).catch(() => []);
    if (signal.aborted) return;
    const due = free.filter((part) => this.#free.includes(part) && !this.#unreadable.has(part));
    for (const id of due.slice(0, AT_ONCE - this.#running.size)) {
      const run = this.#send(id, signal).finally(() => this.#running.delete(run));
      this.#running.add(run);
    }
    this.#free = free;
  }

  /**
   * @param {string} id
   * @param {AbortSignal} signal
   */
  async #send(id, signal) {
    let part;
    try {
      part = await Part.lock(this.#database, id);
      if (part && (await this.#drain(part, signal))) await this.#database.delete(id);
    } catch (cause) {
      const code = cause instanceof CacheError ? cause.code : "disk";
      if (code === "damaged" || code === "newer") this.#unreadable.add(id);
      const message = `what a closed tab has left on the disk cannot be sent: ${messageOf(cause)}`;
      if (!signal.aborted) this.#emit("error", new CacheError(code, message, { cause }));
    } finally {
      await part?.release();
    }
  }

  /**
   * Gives whether nothing is left.
   *
   * @param {Part} part
   * @param {AbortSignal} signal
   */
  async #drain(part, signal) {
    const core = startCore(this.#settings, await unpack(await part.load()), false);
    const driver = new Driver(core, this.#settings, part, {
      emit: (type, detail) => {
        if (type === "refused") this.#emit(type, detail);
      },
    });
    const wake = () => driver.schedule();
    signal.addEventListener("abort", wake);
    await driver.until(() => signal.aborted || driver.status.undurable === 0);
    signal.removeEventListener("abort", wake);
    await driver.close();
    return driver.status.undurable === 0;
  }

  /** Frees the parts that it runs, for tabs that open. It begins again when this one is online. */
  pause() {
    this.#pause.abort();
    this.#pause = new AbortController();
    this.#free = [];
  }

  async stop() {
    clearInterval(this.#timer);
    this.#channel.close();
    this.pause();
    await Promise.all(this.#running);
  }
}
