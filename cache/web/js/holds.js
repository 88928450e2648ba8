// A group of scopes that are kept in the cache, and released together.

import { now } from "./driver.js";

/** @import { Driver } from "./driver.js" */

let lastKey = 0;

export class Holds {
  #driver;
  #key = (lastKey += 1);
  /** @type {string[]} */
  #held = [];
  /** @type {Set<string>} */
  #requested = new Set();

  /** @param {Driver} driver */
  constructor(driver) {
    this.#driver = driver;
  }

  /** @param {string[]} scopes */
  add(scopes) {
    for (const scope of scopes) {
      if (this.#requested.has(scope)) continue;
      this.#held.push(this.#driver.core.hold(now(), scope));
      this.#driver.tabs?.request(`hold ${this.#key} ${scope}`, { scope });
      this.#requested.add(scope);
    }
    this.#driver.schedule();
  }

  /** Returns whether all scopes are cached. Throws if one cannot be fetched. */
  areCached() {
    return this.#held.every((scope) => this.#driver.core.has(scope));
  }

  untilCached() {
    return this.#driver.until(() => this.areCached());
  }

  release() {
    if (this.#held.length === 0) return;
    const held = this.#held.splice(0);
    for (const scope of this.#requested) this.#driver.tabs?.request(`hold ${this.#key} ${scope}`);
    this.#requested.clear();
    this.#driver.ifOpen((core) => {
      for (const scope of held) core.release(scope);
      core.shrink(now());
    });
  }
}
