// The public `Cache`: a driver with its listeners, texts, presences and events.

import { runOnce, transaction } from "./draft.js";
import { Driver } from "./driver.js";
import { invalid, report } from "./error.js";
import { Holds } from "./holds.js";
import { Part } from "./parts.js";
import { Presences } from "./presence.js";
import { Tabs } from "./tabs.js";
import { Texts } from "./texts.js";
import { canonical, canonicalWithoutUndefined, checkName, checkText } from "./values.js";
import { Watchers } from "./watchers.js";

/** @import { Core } from "../dist/core.js" */
/** @import { CacheEventTarget, Commit, Disk, JsonInput, Presence, Transaction } from "./api.js" */
/** @import { Listener, ListenerOptions } from "./api.js" */
/** @import { Emit } from "./driver.js" */
/** @import { Settings } from "./index.js" */

const Target = /** @type {new () => CacheEventTarget} */ (EventTarget);

export class Cache extends Target {
  /** @type {Driver} */
  #driver;
  #watchers;
  /** @type {Texts} */
  #texts;
  /** @type {Presences} */
  #presences;
  #encode;
  #part;
  #globalListeners = new AbortController();
  #isTransacting = false;
  #isLocked = false;
  /** @type {Promise<void> | undefined} */
  #closing;

  /**
   * @param {Core} core
   * @param {Settings} settings
   * @param {Disk | Part | undefined} disk
   */
  constructor(core, settings, disk) {
    super();
    this.#driver = new Driver(core, settings, disk, {
      changed: (names) => this.#watchers.changed(names),
      keys: (name, keys) => this.#watchers.keys(name, keys),
      presence: (name) => this.#presences.changed(name),
      edited: (name, update) => this.#texts.edited(name, update),
      discarded: (name) => this.#texts.discarded(name),
      deliver: () => {
        this.#hideIfLocked();
        this.#texts.deliver();
        this.#watchers.deliver();
        this.#presences.deliver();
      },
      hasEdits: () => this.#texts.hasPending(),
      uncommitted: () => this.#texts.uncommitted(),
      emit: this.#emit,
    });
    this.#encode = settings.omitUndefined ? canonicalWithoutUndefined : canonical;
    this.#watchers = new Watchers(this.#driver, this.#emit, this.#encode);
    this.#presences = new Presences(this.#driver, this.#emit, this.#encode);
    this.#texts = new Texts(this.#driver, this.#emit);
    if (disk instanceof Part) {
      this.#part = disk;
      const onPresenceChanged = (/** @type {string} */ name) => this.#presences.changed(name);
      this.#driver.tabs = new Tabs(core, this.#driver, disk, settings, this.#emit, onPresenceChanged);
      disk.database.onLost = () => this.#driver.diskLost();
      disk.database.onDeleted = () => {
        if (this.#driver.tabs) this.#driver.tabs.problem = "the disk was deleted";
        this.#driver.schedule();
        // Unsaved changes would have been deleted too.
        this.close().catch(() => {});
      };
    }
    this.addEventListener("status", ({ detail }) => this.#watchers.statusChanged(detail));
    const options = { signal: this.#globalListeners.signal };
    const onNetworkChange = () => this.#driver.tabs?.isFollowing || this.reconnect();
    for (const type of ["online", "offline"]) globalThis.addEventListener?.(type, onNetworkChange, options);
    // A mobile browser may discard a hidden page without `pagehide`.
    for (const type of ["pagehide", "visibilitychange"]) {
      globalThis.addEventListener?.(type, () => this.#texts.commit(), options);
    }
  }

  /** Destroys documents, and fails listeners and presences, once a site reports another user's token. */
  #hideIfLocked() {
    const isLocked = this.#driver.isOpen && this.#driver.core.isLocked();
    if (isLocked && !this.#isLocked) this.#texts.discardAll();
    if (isLocked !== this.#isLocked && this.#driver.isOpen) {
      this.#watchers.restart();
      this.#presences.changedAll();
    }
    this.#isLocked = isLocked;
  }

  /**
   * Opens a cache on a part of a browser's disk. If that fails, the part is released.
   *
   * @param {Core} core
   * @param {Settings} settings
   * @param {Part} part
   */
  static async join(core, settings, part) {
    const cache = new Cache(core, settings, part);
    try {
      await cache.#driver.tabs?.start();
      return cache;
    } catch (error) {
      cache.#globalListeners.abort();
      await cache.#driver.close();
      await cache.#driver.tabs?.close();
      throw error;
    }
  }

  /** @type {Emit} */
  #emit = (type, detail) => {
    if (type === "error") report(this, detail);
    else this.dispatchEvent(new CustomEvent(type, { detail }));
  };

  /**
   * @template T
   * @param {(tx: Transaction) => T} run
   * @returns {Promise<Commit<T>>}
   */
  async transact(run) {
    if (typeof run !== "function") throw invalid("transact expects a function: pass tx => ...");
    if (this.#isTransacting) throw invalid("transact was called within a transaction: use the outer transaction's tx");
    const driver = this.#driver;
    const holds = new Holds(driver);
    try {
      for (;;) {
        const outcome = runOnce(driver.core, (core) => this.#run(run, transaction(core, this.#encode, driver)));
        if ("value" in outcome) {
          const { value, ticket } = outcome;
          if (ticket > 0) {
            driver.schedule();
            this.#watchers.committed();
          }
          return { value, saved: () => driver.saved(ticket), durable: () => driver.durable(ticket) };
        }
        holds.add(outcome.needs);
        await holds.untilCached();
      }
    } finally {
      holds.release();
    }
  }

  /**
   * @template T
   * @param {(tx: Transaction) => T} run
   * @param {Transaction} tx
   */
  #run(run, tx) {
    this.#isTransacting = true;
    try {
      const value = run(tx);
      if (!(value instanceof Promise)) return value;
      // The promise rejects at its next use of the transaction. The caller gets the error below instead.
      value.catch(() => {});
      throw invalid("the transaction's function is async: await before calling transact, not inside it");
    } finally {
      this.#isTransacting = false;
    }
  }

  /** @param {string} scope */
  async hold(scope) {
    const holds = new Holds(this.#driver);
    holds.add([checkName(scope)]);
    try {
      await holds.untilCached();
    } catch (error) {
      holds.release();
      throw error;
    }
    return { release: () => holds.release() };
  }

  /**
   * @param {string} scope
   * @param {{ signal?: AbortSignal }} [options]
   */
  async synced(scope, { signal } = {}) {
    const driver = this.#driver;
    const holds = new Holds(driver);
    const wake = () => driver.schedule();
    try {
      signal?.addEventListener("abort", wake);
      holds.add([checkName(scope)]);
      await driver.until(() => {
        signal?.throwIfAborted();
        return driver.core.isSynced(scope) && driver.status.site !== null;
      });
    } finally {
      signal?.removeEventListener("abort", wake);
      holds.release();
    }
  }

  /**
   * @param {string} scope
   * @param {Listener} listener
   * @param {ListenerOptions} [options]
   */
  on(scope, listener, options) {
    if (typeof listener !== "function") throw invalid("on expects a listener: pass (view, names) => ...");
    return this.#watchers.add(checkName(scope), listener, { ...options });
  }

  /**
   * @param {string} procedure
   * @param {JsonInput} input
   */
  async call(procedure, input = null) {
    // The procedure must see the pending edits.
    this.#texts.commit();
    return this.#driver.call(checkText(procedure, "the procedure"), this.#encode(input));
  }

  /**
   * @template T
   * @param {string} name
   */
  presence(name) {
    return /** @type {Presence<T>} */ (/** @type {unknown} */ (this.#presences.join(checkName(name))));
  }

  /**
   * @param {string} name
   * @param {{ create?: boolean }} [options]
   */
  async text(name, options) {
    if (options?.create) runOnce(this.#driver.core, (core) => core().create(checkName(name)));
    return this.#texts.open(checkName(name));
  }

  get status() {
    return this.#driver.status;
  }

  reconnect() {
    if (this.#driver.isOpen) (this.#driver.tabs ?? this.#driver).reconnect();
  }

  disconnect() {
    if (this.#driver.tabs) this.#driver.tabs.disconnect();
    else this.#driver.setOff(true);
  }

  connect() {
    if (this.#driver.tabs) this.#driver.tabs.connect();
    else this.#driver.setOff(false);
  }

  close() {
    if (this.#closing) return this.#closing;
    this.#globalListeners.abort();
    this.#texts.commit();
    // A `refused` listener may have closed the cache during that commit.
    if (this.#closing) return this.#closing;
    this.#closing = this.#driver.close().finally(async () => {
      await this.#driver.tabs?.close();
      this.#part?.database.close();
    });
    this.#texts.destroy();
    return this.#closing;
  }
}
