// Live Yjs documents. Each is new, so it has a client id of its own, and is destroyed once it has edits that the cache has not.

import { attempt } from "./draft.js";
import { CacheError, messageOf } from "./error.js";
import { Holds } from "./holds.js";

/** @import { Driver, Emit } from "./driver.js" */

/** @typedef {Pick<typeof import("yjs"), "Doc" | "applyUpdate" | "mergeUpdates" | "transact">} Yjs */

/** The edits of so many milliseconds are one transaction. */
const PERIOD = 200;
/** Well below the limit of a transaction. */
const MAX_BATCH_BYTES = 256 << 10;
/** The time that Yjs takes to merge updates grows with the square of their number. */
const MERGED_AT_ONCE = 32;

/** @returns {Promise<Yjs>} */
async function importYjs() {
  // Within `try`, bundlers let an import pass that they cannot resolve.
  try {
    return await import("yjs");
  } catch (cause) {
    throw new CacheError("setup", `texts need Yjs (${messageOf(cause)}): install yjs, or add it to the import map`, { cause });
  }
}

/**
 * @param {Yjs} Y
 * @param {Uint8Array[]} updates
 * @returns {Uint8Array}
 */
function merge(Y, updates) {
  if (updates.length <= MERGED_AT_ONCE) return Y.mergeUpdates(updates);
  const merged = [];
  for (let at = 0; at < updates.length; at += MERGED_AT_ONCE) merged.push(Y.mergeUpdates(updates.slice(at, at + MERGED_AT_ONCE)));
  return merge(Y, merged);
}

/**
 * @param {Uint8Array} a
 * @param {Uint8Array | undefined} b
 */
const areEqual = (a, b) => a.length === b?.length && a.every((byte, at) => byte === b[at]);

class LiveText {
  #Y;
  #name;
  #driver;
  #emit;
  /** @type {Uint8Array[]} Edits that are not committed. */
  #pending = [];
  /** @type {Uint8Array[]} Commits that the core has yet to tell; it need not apply them. */
  #committed = [];
  /** @type {Uint8Array[]} */
  #incoming = [];
  /** @type {ReturnType<typeof setTimeout> | undefined} Runs while edits are collected. */
  #timer;
  isDiscarded = false;

  /**
   * @param {Yjs} Y
   * @param {string} name
   * @param {Driver} driver
   * @param {Emit} emit
   * @param {Uint8Array[]} updates
   */
  constructor(Y, name, driver, emit, updates) {
    this.#Y = Y;
    this.#name = name;
    this.#driver = driver;
    this.#emit = emit;
    this.doc = new Y.Doc();
    this.#apply(updates);
    this.doc.on("update", (update, origin) => {
      if (origin !== this) this.#edit(update);
    });
    this.doc.on("destroy", () => {
      this.commit();
      this.isDiscarded = true;
      clearTimeout(this.#timer);
    });
  }

  /** @param {Uint8Array} update */
  #edit(update) {
    if (this.isDiscarded) return;
    this.#pending.push(update);
    if (this.#timer !== undefined) {
      // The status must say that something is not saved.
      if (this.#pending.length === 1) this.#driver.schedule();
      return;
    }
    this.#timer = setTimeout(this.#endPeriod, PERIOD);
    // Not here, as Yjs is in the middle of a transaction, and the cache may be.
    void Promise.resolve().then(() => this.commit());
  }

  get hasPending() {
    return this.#pending.length > 0 && !this.isDiscarded;
  }

  #endPeriod = () => {
    this.#timer = this.#pending.length > 0 ? setTimeout(this.#endPeriod, PERIOD) : undefined;
    this.commit();
  };

  commit() {
    if (this.isDiscarded || this.#pending.length === 0) return;
    try {
      let [batch, bytes] = [/** @type {Uint8Array[]} */ ([]), 0];
      for (const update of this.#pending.splice(0)) {
        if (bytes > 0 && bytes + update.length > MAX_BATCH_BYTES) {
          this.#commitBatch(batch);
          [batch, bytes] = [[], 0];
        }
        batch.push(update);
        bytes += update.length;
      }
      this.#commitBatch(batch);
    } catch (error) {
      this.isDiscarded = true;
      if (error instanceof CacheError) this.#emit("refused", { names: [this.#name], error });
      else this.#emit("error", error);
    }
    this.#driver.schedule();
  }

  /** @param {Uint8Array[]} batch */
  #commitBatch(batch) {
    const update = merge(this.#Y, batch);
    attempt(this.#driver.core, (core) => core().edit(this.#name, update));
    this.#committed.push(update);
  }

  /** @param {Uint8Array} update Valid only during the call. */
  edited(update) {
    if (areEqual(update, this.#committed[0])) this.#committed.shift();
    else this.#incoming.push(update.slice());
  }

  deliver() {
    if (this.isDiscarded) this.destroy();
    else if (this.#incoming.length > 0) this.#apply(this.#incoming.splice(0));
  }

  destroy() {
    try {
      this.doc.destroy();
    } catch (error) {
      this.#emit("error", error);
    }
  }

  /** @param {Uint8Array[]} updates */
  #apply(updates) {
    const applyAll = () => {
      for (const update of updates) {
        try {
          this.#Y.applyUpdate(this.doc, update);
        } catch (cause) {
          const message = `an update of the text '${this.#name}' is left out (${messageOf(cause)}): check who writes it`;
          this.#emit("error", new CacheError("damaged", message, { cause }));
        }
      }
    };
    // The document's observers run at the end of the transaction, and may throw.
    try {
      this.#Y.transact(this.doc, applyAll, this, false);
    } catch (error) {
      this.#emit("error", error);
    }
  }
}

export class Texts {
  #driver;
  #emit;
  /** @type {Map<LiveText, string>} With their names. */
  #live = new Map();

  /**
   * @param {Driver} driver
   * @param {Emit} emit
   */
  constructor(driver, emit) {
    this.#driver = driver;
    this.#emit = emit;
  }

  /** @param {string} name */
  async open(name) {
    const holds = new Holds(this.#driver);
    try {
      const read = () => attempt(this.#driver.core, (core) => core().updates(name));
      holds.add([name]);
      const Y = await importYjs();
      let outcome = read();
      while ("needs" in outcome) {
        holds.add(outcome.needs);
        await holds.arrival();
        outcome = read();
      }
      const text = new LiveText(Y, name, this.#driver, this.#emit, outcome.value);
      this.#live.set(text, name);
      text.doc.on("destroy", () => {
        this.#live.delete(text);
        holds.release();
      });
      return text.doc;
    } catch (error) {
      holds.release();
      throw error;
    }
  }

  /**
   * @param {string} name
   * @param {Uint8Array} update
   */
  edited(name, update) {
    for (const [text, its] of this.#live) if (its === name) text.edited(update);
  }

  /** @param {string} name */
  discarded(name) {
    for (const [text, its] of this.#live) if (its === name) text.isDiscarded = true;
  }

  deliver() {
    for (const text of this.#live.keys()) text.deliver();
  }

  havePending() {
    return [...this.#live.keys()].some((text) => text.hasPending);
  }

  commit() {
    for (const text of this.#live.keys()) text.commit();
  }

  destroy() {
    for (const text of this.#live.keys()) text.destroy();
  }
}
