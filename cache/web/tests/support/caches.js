// Helpers that open caches in Node, and wait for their events and states.

import { open } from "flexlog-cache";

/** @import { TestContext } from "node:test" */
/** @import { Cache, Disk, Events, Options, Status, View } from "flexlog-cache" */

/**
 * Opens a cache that is closed at the end of the test.
 *
 * @param {TestContext} test
 * @param {Options} options
 */
export async function openFor(test, options) {
  const cache = await open(options);
  test.after(() => cache.close());
  return cache;
}

/**
 * @template {keyof Events} K
 * @param {Cache} cache
 * @param {K} type
 * @returns {Promise<Events[K]>}
 */
export function next(cache, type) {
  return new Promise((resolve) => {
    /** @param {CustomEvent<Events[K]>} event */
    const take = (event) => {
      event.preventDefault();
      resolve(event.detail);
    };
    cache.addEventListener(type, take, { once: true });
  });
}

/**
 * @param {Cache} cache
 * @param {(status: Status) => unknown} isMet
 */
export async function waitForStatus(cache, isMet) {
  while (!isMet(cache.status)) await next(cache, "status");
}

/**
 * @param {Cache} cache
 * @param {string} scope
 * @param {(view: View) => unknown} isMet
 * @returns {Promise<void>}
 */
export function shows(cache, scope, isMet) {
  return new Promise((resolve) => {
    const unsubscribe = cache.on(scope, (view) => {
      if (!isMet(view)) return;
      unsubscribe();
      resolve();
    });
  });
}

/** @implements {Disk} */
export class MemoryDisk {
  /** @type {Uint8Array[]} */
  saves = [];
  /** Each save awaits this hook, so a test can delay or fail it. */
  gate = () => Promise.resolve();

  async load() {
    return this.saves;
  }

  /**
   * @param {Uint8Array} bytes
   * @param {boolean} isWhole
   */
  async save(bytes, isWhole) {
    await this.gate();
    this.saves = isWhole ? [bytes] : [...this.saves, bytes];
  }
}
