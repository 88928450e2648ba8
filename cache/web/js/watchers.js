// The listeners of `cache.on`. Each is called once for a round of outputs, with all that has changed since its last
// call, and also directly after a commit if a text field may depend on that.

import { runOnce, view } from "./draft.js";
import { CacheError, messageOf } from "./error.js";
import { Holds } from "./holds.js";

/** @import { Changed, Listener, ListenerOptions, Status, View } from "./api.js" */
/** @import { Encode } from "./values.js" */
/** @import { Driver, Emit } from "./driver.js" */

/**
 * @typedef {object} Watcher
 * @property {string} scope
 * @property {Listener} listener
 * @property {ListenerOptions} options
 * @property {Holds} hold
 * @property {Holds} missed The scopes that its last call missed.
 * @property {Set<string> | undefined} names The changed names; `undefined` before the first call, which gets all.
 * @property {Map<string, string[]>} keys The changed keys by name, as JSON. They are parsed only on demand.
 * @property {boolean} isChanged Whether the scope changed since the last call, which may make `missed` obsolete.
 * @property {string | undefined} failure The message of the error that was reported since its last call.
 */

/** Further commits of a round are delivered together, so that a loop does not reread a list for each of its writes. */
const MAX_IMMEDIATE_COMMITS = 8;

/** React resets a text field, and with it the caret, unless the new value is known when the field's event ends. */
const isInInputEvent = () => globalThis.event?.type === "input";

/**
 * @param {View} currentView
 * @param {string} name
 * @returns {Changed}
 */
function allKeys(currentView, name) {
  return {
    keys: [...currentView.map(name).keys()],
    members: currentView.set(name),
    items: currentView.list(name).map((item) => item.id),
  };
}

/**
 * @param {string[]} lists
 * @returns {Changed}
 */
function parseKeys(lists) {
  /** @type {Record<keyof Changed, Set<string>>} */
  const found = { keys: new Set(), members: new Set(), items: new Set() };
  for (const list of lists) {
    const flat = JSON.parse(list);
    for (let index = 0; index < flat.length; index += 2) {
      const field = /** @type {keyof Changed} */ (flat[index]);
      found[field].add(flat[index + 1]);
    }
  }
  const members = Array.from(found.members, (json) => JSON.parse(json));
  return { keys: [...found.keys], members, items: [...found.items] };
}

export class Watchers {
  #encode;
  #driver;
  #emit;
  /** @type {Map<string, Set<Watcher>>} */
  #byScope = new Map();
  /** @type {Set<Watcher>} */
  #due = new Set();
  #immediateWatchers = 0;
  #immediateCommits = 0;
  #isDelivering = false;
  /** @type {string | null} */
  #site = null;

  /**
   * @param {Driver} driver
   * @param {Emit} emit
   * @param {Encode} encode
   */
  constructor(driver, emit, encode) {
    this.#encode = encode;
    this.#driver = driver;
    this.#emit = emit;
  }

  /**
   * @param {string} scope
   * @param {Watcher["listener"]} listener
   * @param {ListenerOptions} options
   */
  add(scope, listener, options) {
    const hold = new Holds(this.#driver);
    const missed = new Holds(this.#driver);
    hold.add([scope]);
    /** @type {Watcher} */
    const watcher = {
      scope,
      listener,
      options,
      hold,
      missed,
      names: undefined,
      keys: new Map(),
      isChanged: true,
      failure: undefined,
    };
    const watchers = this.#byScope.get(scope) ?? new Set();
    this.#byScope.set(scope, watchers.add(watcher));
    this.#due.add(watcher);
    if (options.immediate) this.#immediateWatchers += 1;
    return () => {
      if (!watchers.delete(watcher)) return;
      if (options.immediate) this.#immediateWatchers -= 1;
      if (watchers.size === 0) this.#byScope.delete(scope);
      if (this.#byScope.size === 0) this.#driver.ifOpen((core) => core.reportKeys(false));
      this.#due.delete(watcher);
      hold.release();
      watcher.missed.release();
    };
  }

  /** @param {string} names A JSON array. */
  changed(names) {
    if (this.#byScope.size === 0) return;
    for (const name of /** @type {string[]} */ (JSON.parse(names))) {
      this.#forEachWatcher(name, (watcher) => {
        watcher.names?.add(name);
        watcher.isChanged = true;
        this.#due.add(watcher);
      });
    }
  }

  /**
   * @param {string} name
   * @param {string} keys
   */
  keys(name, keys) {
    this.#forEachWatcher(name, (watcher) => {
      if (!watcher.names) return;
      const lists = watcher.keys.get(name);
      if (lists) lists.push(keys);
      else watcher.keys.set(name, [keys]);
    });
  }

  /**
   * Calls a function for each watcher whose scope contains a name.
   *
   * @param {string} name
   * @param {(watcher: Watcher) => void} visit
   */
  #forEachWatcher(name, visit) {
    this.#byScope.get(name)?.forEach(visit);
    this.#byScope.get("/")?.forEach(visit);
    for (let slash = name.indexOf("/"); slash >= 0; slash = name.indexOf("/", slash + 1)) {
      this.#byScope.get(name.slice(0, slash + 1))?.forEach(visit);
    }
  }

  /** Calls each listener again as if for the first time. */
  restart() {
    for (const watchers of this.#byScope.values()) {
      for (const watcher of watchers) {
        watcher.names = undefined;
        watcher.isChanged = true;
        this.#due.add(watcher);
      }
    }
  }

  /**
   * A new connection may lack the right to a scope, and if that is empty, no name changes.
   *
   * @param {Status} status
   */
  statusChanged({ site, closed }) {
    const hasConnected = site !== null && site !== this.#site;
    this.#site = site;
    if (!hasConnected && !closed) return;
    for (const watchers of this.#byScope.values()) {
      for (const watcher of watchers) {
        if (watcher.options.onError && !this.#isReady(watcher)) this.#due.add(watcher);
      }
    }
  }

  /** Calls the listeners that cannot wait for the end of the round. */
  committed() {
    if (this.#isDelivering || this.#byScope.size === 0) return;
    const isForAll = isInInputEvent();
    if (!isForAll && (this.#immediateWatchers === 0 || this.#immediateCommits >= MAX_IMMEDIATE_COMMITS)) return;
    this.#immediateCommits += 1;
    this.#driver.drain();
    this.#callDue(isForAll);
  }

  deliver() {
    this.#immediateCommits = 0;
    this.#callDue(true);
  }

  /** @param {boolean} isForAll */
  #callDue(isForAll) {
    this.#isDelivering = true;
    for (const watcher of this.#due) {
      if ((isForAll || watcher.options.immediate) && this.#isReady(watcher)) this.#call(watcher);
    }
    this.#isDelivering = false;
  }

  /** @param {Watcher} watcher */
  #isReady(watcher) {
    try {
      return watcher.hold.areCached() && (watcher.isChanged || watcher.missed.areCached());
    } catch (error) {
      // A connection or a new token may make the scope available later, so the listener keeps waiting.
      if (watcher.failure !== messageOf(error)) this.#fail(watcher, error);
      return false;
    }
  }

  /**
   * @param {Watcher} watcher
   * @param {unknown} error
   */
  #fail(watcher, error) {
    watcher.failure = messageOf(error);
    const isExpected = error instanceof CacheError && ["offline", "closed"].includes(error.code);
    if (!isExpected) this.#emit("error", error);
    if (!watcher.options.onError || !(error instanceof CacheError)) return;
    // The application drops what it has shown, so the next call is like the first.
    watcher.names = undefined;
    try {
      watcher.options.onError(error);
    } catch (thrown) {
      this.#emit("error", thrown);
    }
  }

  /** @param {Watcher} watcher */
  #call(watcher) {
    watcher.isChanged = false;
    watcher.failure = undefined;
    try {
      const outcome = runOnce(this.#driver.core, (core) => {
        // Not enabled before the first call, which needs no keys from the core, and may follow a large fetch.
        core().reportKeys(true);
        const currentView = view(core, this.#encode);
        const { names, keys } = watcher;
        /** @param {string} name */
        const changed = (name) => (names ? parseKeys(keys.get(name) ?? []) : allKeys(currentView, name));
        watcher.listener(currentView, names ? [...names].toSorted() : currentView.names(watcher.scope), changed);
      });
      // A listener that has unsubscribed itself is no longer due.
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
    watcher.keys = new Map();
    watcher.missed.release();
    this.#due.delete(watcher);
  }
}
