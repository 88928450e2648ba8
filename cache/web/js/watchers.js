// The listeners of `cache.on`. Each is called at most once for a round of outputs, with all that has changed since its last call.

import { attempt, view } from "./draft.js";
import { CacheError } from "./error.js";
import { Holds } from "./holds.js";

/** @import { View } from "./api.js" */
/** @import { Driver, Emit } from "./driver.js" */

/**
 * @typedef {object} Watcher
 * @property {string} scope
 * @property {(view: View, names: string[]) => void} listener
 * @property {Holds} hold
 * @property {Holds} missed What its last call has missed.
 * @property {Set<string> | undefined} names None before its first call, which gets all.
 * @property {boolean} isChanged Since its last call. Then it may get by without what it has missed.
 * @property {boolean} isFailing So that a failure is told once.
 */

export class Watchers {
  #driver;
  #emit;
  /** @type {Map<string, Set<Watcher>>} */
  #byScope = new Map();
  /** @type {Set<Watcher>} */
  #due = new Set();

  /**
   * @param {Driver} driver
   * @param {Emit} emit
   */
  constructor(driver, emit) {
    this.#driver = driver;
    this.#emit = emit;
  }

  /**
   * @param {string} scope
   * @param {Watcher["listener"]} listener
   */
  add(scope, listener) {
    const [hold, missed] = [new Holds(this.#driver), new Holds(this.#driver)];
    hold.add([scope]);
    /** @type {Watcher} */
    const watcher = { scope, listener, hold, missed, names: undefined, isChanged: true, isFailing: false };
    const watchers = this.#byScope.get(scope) ?? new Set();
    this.#byScope.set(scope, watchers.add(watcher));
    this.#due.add(watcher);
    return () => {
      if (!watchers.delete(watcher)) return;
      if (watchers.size === 0) this.#byScope.delete(scope);
      this.#due.delete(watcher);
      hold.release();
      watcher.missed.release();
    };
  }

  /** @param {string} names A JSON array. */
  changed(names) {
    if (this.#byScope.size === 0) return;
    for (const name of /** @type {string[]} */ (JSON.parse(names))) {
      this.#note(name, name);
      this.#note("/", name);
      for (let at = name.indexOf("/"); at >= 0; at = name.indexOf("/", at + 1)) this.#note(name.slice(0, at + 1), name);
    }
  }

  /**
   * @param {string} scope
   * @param {string} name
   */
  #note(scope, name) {
    for (const watcher of this.#byScope.get(scope) ?? []) {
      watcher.names?.add(name);
      watcher.isChanged = true;
      this.#due.add(watcher);
    }
  }

  deliver() {
    for (const watcher of this.#due) {
      if (this.#isReady(watcher)) this.#call(watcher);
    }
  }

  /** @param {Watcher} watcher */
  #isReady(watcher) {
    try {
      return watcher.hold.areThere() && (watcher.isChanged || watcher.missed.areThere());
    } catch (error) {
      // A site or a new token may bring it later, so the listener goes on waiting.
      if (watcher.isFailing || (error instanceof CacheError && ["offline", "closed"].includes(error.code))) return false;
      watcher.isFailing = true;
      this.#emit("error", error);
      return false;
    }
  }

  /** @param {Watcher} watcher */
  #call(watcher) {
    watcher.isChanged = watcher.isFailing = false;
    try {
      const outcome = attempt(this.#driver.core, (core) => {
        const given = view(core);
        watcher.listener(given, watcher.names ? [...watcher.names].toSorted() : given.names(watcher.scope));
      });
      // A listener that has ended itself is not due.
      if ("needs" in outcome && this.#due.has(watcher)) {
        const earlier = watcher.missed;
        watcher.missed = new Holds(this.#driver);
        watcher.missed.add(outcome.needs);
        return earlier.release();
      }
    } catch (error) {
      this.#emit("error", error);
    }
    watcher.names = new Set();
    watcher.missed.release();
    this.#due.delete(watcher);
  }
}
