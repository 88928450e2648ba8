// Live Yjs documents. Each is a new Y.Doc with its own client id, and is destroyed once it has edits that the cache
// will never have. Destroying leaves a document readable, which is how an application gets refused content back.

import { runOnce } from "./draft.js";
import { CacheError, messageOf } from "./error.js";
import { Holds } from "./holds.js";

/** @import { Driver, Edit, Emit } from "./driver.js" */

/** @typedef {Pick<typeof import("yjs"), "Doc" | "applyUpdate" | "mergeUpdates" | "transact">} Yjs */

/** Edits within this interval are committed as one transaction. */
const BATCH_INTERVAL_MS = 200;
/** A larger edit is a transaction of its own, which may be as large as an object. */
const MAX_BATCH_BYTES = 256 << 10;
/** The time that Yjs takes to merge updates grows with the square of their number. */
const MAX_MERGE_INPUTS = 32;
const EMPTY_UPDATE = Uint8Array.of(0, 0);

/** @returns {Promise<Yjs>} */
export async function importYjs() {
  // Within `try`, bundlers tolerate an import that they cannot resolve.
  try {
    return await import("yjs");
  } catch (cause) {
    const message = `texts need Yjs (${messageOf(cause)}): install yjs, or add it to the import map`;
    throw new CacheError("setup", message, { cause });
  }
}

/**
 * @param {Yjs} Y
 * @param {Uint8Array[]} updates
 * @returns {Uint8Array}
 */
function merge(Y, updates) {
  if (updates.length <= MAX_MERGE_INPUTS) return Y.mergeUpdates(updates);
  const merged = [];
  for (let start = 0; start < updates.length; start += MAX_MERGE_INPUTS) {
    merged.push(Y.mergeUpdates(updates.slice(start, start + MAX_MERGE_INPUTS)));
  }
  return merge(Y, merged);
}

/**
 * Groups updates into transactions, in order.
 *
 * @param {Uint8Array[]} updates
 */
function* batches(updates) {
  let start = 0;
  let bytes = 0;
  for (const [index, update] of updates.entries()) {
    if (bytes > 0 && bytes + update.length > MAX_BATCH_BYTES) {
      yield updates.slice(start, index);
      start = index;
      bytes = 0;
    }
    bytes += update.length;
  }
  yield updates.slice(start);
}

/**
 * Converts a failed commit's error into one that an editor can show to its user.
 *
 * @param {string} name
 * @param {unknown} cause
 */
function commitError(name, cause) {
  if (!(cause instanceof CacheError)) {
    const message = `an edit of the text '${name}' cannot be encoded (${messageOf(cause)}): insert something simpler`;
    return new CacheError("invalid", message, { cause });
  }
  if (cause.code !== "too-large") return cause;
  const advice = "insert something smaller, or a link to the file";
  return new CacheError("too-large", `an edit is too large for the text '${name}' (32 MiB): ${advice}`, { cause });
}

/**
 * @param {Uint8Array} a
 * @param {Uint8Array | undefined} b
 */
const areEqual = (a, b) => a.length === b?.length && a.every((byte, index) => byte === b[index]);

class LiveText {
  #Y;
  #name;
  #driver;
  #emit;
  #texts;
  /** @type {Uint8Array[]} Edits that are not committed. */
  #pending = [];
  /** @type {Uint8Array[]} This document's commits that the core has not echoed yet. They are already applied. */
  #committed = [];
  /** @type {Uint8Array[]} */
  #incoming = [];
  /** @type {ReturnType<typeof setTimeout> | undefined} Runs while edits are collected. */
  #timer;
  #isInTransaction = false;
  #isCheckScheduled = false;
  #isDiscarded = false;
  /** @type {CacheError | undefined} Set if the document is discarded for a reason that the core does not report. */
  #failure;

  /**
   * @param {Yjs} Y
   * @param {string} name
   * @param {Driver} driver
   * @param {Emit} emit
   * @param {Texts} texts
   * @param {Uint8Array[]} updates
   */
  constructor(Y, name, driver, emit, texts, updates) {
    this.#Y = Y;
    this.#name = name;
    this.#driver = driver;
    this.#emit = emit;
    this.#texts = texts;
    this.doc = new Y.Doc();
    this.#apply(updates);
    this.doc.on("update", (update, origin) => {
      if (origin !== this) this.#edit(update);
    });
    this.doc.on("beforeAllTransactions", () => {
      this.#isInTransaction = true;
      if (!this.#isCheckScheduled) void Promise.resolve().then(this.#checkTransactionEnded);
      this.#isCheckScheduled = true;
    });
    this.doc.on("afterAllTransactions", () => {
      this.#isInTransaction = false;
    });
    this.doc.on("destroy", () => {
      this.commit();
      this.#isDiscarded = true;
      clearTimeout(this.#timer);
      this.#reportUncommitted();
    });
  }

  /** @param {Uint8Array} update */
  #edit(update) {
    this.#pending.push(update);
    if (this.#isDiscarded) return;
    if (this.#timer !== undefined) {
      // The status must report the unsaved edit.
      if (this.#pending.length === 1) this.#driver.schedule();
      return;
    }
    this.#timer = setTimeout(this.#endBatch, BATCH_INTERVAL_MS);
    // Deferred, since Yjs is in the middle of a transaction, and the cache may be too.
    void Promise.resolve().then(() => this.commit());
  }

  /** If Yjs throws while it reports an update, it never reports another, and later edits would be silently lost. */
  #checkTransactionEnded = () => {
    this.#isCheckScheduled = false;
    if (!this.#isInTransaction || this.#isDiscarded) return;
    this.commit();
    const message =
      `Yjs threw while it reported an edit of the text '${this.#name}': ` +
      "put only JSON into format attributes and embeds, and let no 'update' listener throw";
    this.#fail(new CacheError("invalid", message));
  };

  get hasPending() {
    return this.#pending.length > 0 && !this.#isDiscarded;
  }

  /** @returns {Edit[]} */
  get uncommitted() {
    return this.hasPending ? this.#pending.map((update) => [this.#name, update]) : [];
  }

  #endBatch = () => {
    this.#timer = this.#pending.length > 0 ? setTimeout(this.#endBatch, BATCH_INTERVAL_MS) : undefined;
    this.commit();
  };

  commit() {
    if (!this.hasPending) return;
    let committed = 0;
    try {
      for (const batch of batches(this.#pending)) {
        const update = merge(this.#Y, batch);
        const commit = () => runOnce(this.#driver.core, (core) => core().edit(this.#name, update));
        this.#driver.withUncommitted(commit, this.#texts.concurrentWith(this, this.#name));
        this.#committed.push(update);
        committed += batch.length;
      }
    } catch (error) {
      this.#fail(commitError(this.#name, error));
    }
    this.#pending.splice(0, committed);
    this.#driver.schedule();
  }

  /** @param {CacheError} error */
  #fail(error) {
    this.#failure ??= error;
    this.discard();
    this.#driver.schedule();
  }

  /** Freezes the document as its user last saw it. The next delivery destroys it. */
  discard() {
    this.#isDiscarded = true;
  }

  /** Reports the edits that never reached the core. The core itself reports those that it rolls back. */
  #reportUncommitted() {
    if (this.#failure === undefined && this.#pending.length === 0) return;
    const name = this.#name;
    const message =
      `the text '${name}' was deleted or reset before these edits were committed: ` +
      "if they are still wanted, open it again and repeat them";
    const writes = this.#pending.splice(0).map((update) => ({ type: /** @type {const} */ ("text"), name, update }));
    const error = Object.assign(this.#failure ?? new CacheError("refused", message), { writes });
    const detail = { names: [name], error, writes };
    this.#emit("refused", detail);
  }

  /** @param {Uint8Array} update Valid only during the call. */
  edited(update) {
    if (areEqual(update, this.#committed[0])) this.#committed.shift();
    else this.#incoming.push(update.slice());
  }

  deliver() {
    if (this.#isDiscarded) this.destroy();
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
          const reason = messageOf(cause);
          const message = `an update of the text '${this.#name}' was skipped (${reason}): check its writers`;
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
  /** @type {Map<LiveText, string>} The open documents, with their names. */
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
      const read = () => runOnce(this.#driver.core, (core) => core().updates(name));
      holds.add([name]);
      const Y = await importYjs();
      let outcome = read();
      while ("needs" in outcome) {
        holds.add(outcome.needs);
        await holds.untilCached();
        outcome = read();
      }
      const text = new LiveText(Y, name, this.#driver, this.#emit, this, outcome.value);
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
    for (const [text, textName] of this.#live) if (textName === name) text.edited(update);
  }

  /** @param {string} name */
  discarded(name) {
    for (const [text, textName] of this.#live) if (textName === name) text.discard();
  }

  discardAll() {
    for (const text of this.#live.keys()) text.discard();
  }

  deliver() {
    for (const text of this.#live.keys()) text.deliver();
  }

  uncommitted() {
    return [...this.#live.keys()].flatMap((text) => text.uncommitted);
  }

  /**
   * The uncommitted edits of a text's other documents. Each adds an empty one, so that the core checks the commit
   * against the edits that they have committed meanwhile.
   *
   * @param {LiveText} own
   * @param {string} name
   */
  concurrentWith(own, name) {
    /** @type {Edit[]} */
    let edits = [];
    for (const [text, textName] of this.#live) {
      if (text !== own && textName === name) edits = [...edits, [name, EMPTY_UPDATE], ...text.uncommitted];
    }
    return edits;
  }

  hasPending() {
    return [...this.#live.keys()].some((text) => text.hasPending);
  }

  commit() {
    for (const text of this.#live.keys()) text.commit();
  }

  destroy() {
    for (const text of this.#live.keys()) text.destroy();
  }
}
