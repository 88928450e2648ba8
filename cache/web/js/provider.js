// What Yjs editor bindings expect of a provider: an awareness, and whether the document has the site's copy.

import { invalid, report } from "./error.js";

/** @import { Cache } from "./api.js" */
/** @import { CacheAwareness, Provider } from "./awareness.js" */

/** @typedef {(synced: boolean) => void} Listener */

/** @implements {Provider} */
export class TextProvider {
  synced = false;
  #cache;
  #name;
  /** @type {Map<string, Set<Listener>>} */
  #listeners = new Map();
  #ended = new AbortController();
  #isWaiting = false;

  /**
   * @param {Cache} cache
   * @param {string} name
   * @param {CacheAwareness} awareness
   */
  constructor(cache, name, awareness) {
    this.#cache = cache;
    this.#name = name;
    this.awareness = awareness;
    this.doc = awareness.doc;
    const { signal } = this.#ended;
    cache.addEventListener("status", ({ detail }) => detail.site === null && void this.#sync(), { signal });
    awareness.on("destroy", () => {
      this.#ended.abort();
      this.#set(false);
      this.#listeners.clear();
    });
    void this.#sync();
  }

  async #sync() {
    if (this.#isWaiting) return;
    this.#isWaiting = true;
    this.#set(false);
    const { signal } = this.#ended;
    try {
      do await this.#cache.synced(this.#name, { signal });
      while (this.#cache.status.site === null);
      this.#set(!signal.aborted);
    } catch (error) {
      if (!signal.aborted && !this.#cache.status.closed) report(this.#cache, error);
    }
    this.#isWaiting = false;
  }

  /** @param {boolean} synced */
  #set(synced) {
    if (this.synced === synced) return;
    this.synced = synced;
    for (const type of synced ? ["sync", "synced"] : ["sync"]) {
      // A copy, since `on` itself calls the listeners that are added meanwhile.
      for (const listener of new Set(this.#listeners.get(type))) this.#call(type, listener);
    }
  }

  /**
   * @param {string} type
   * @param {Listener} listener
   */
  #call(type, listener) {
    try {
      if (this.#listeners.get(type)?.has(listener)) listener(this.synced);
    } catch (error) {
      report(this.#cache, error);
    }
  }

  /** @type {Provider["on"]} */
  on(type, listener) {
    if (typeof listener !== "function") throw invalid("on expects a listener: pass synced => ...");
    this.#listeners.set(type, (this.#listeners.get(type) ?? new Set()).add(listener));
    // A cached document is synced before its editor exists, which would otherwise wait for ever.
    const isLate = this.synced && (type === "sync" || type === "synced");
    if (isLate) queueMicrotask(() => this.synced && this.#call(type, listener));
  }

  /** @type {Provider["off"]} */
  off(type, listener) {
    this.#listeners.get(type)?.delete(listener);
  }

  destroy() {
    this.awareness.destroy();
  }
}
