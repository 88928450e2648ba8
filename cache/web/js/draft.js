// Runs a user's function on the core, and builds its argument: a transaction or a read-only view.

import { invalid } from "./error.js";
import { checkIndex, checkName, checkText, fromInteger, toInteger } from "./values.js";

/** @import { Core } from "../dist/core.js" */
/** @import { Item, Transaction, View } from "./api.js" */
/** @import { Encode } from "./values.js" */

/** @typedef {() => Core} Access Returns the core, or throws once the user's function has returned. */

/**
 * Returns the function's value and the commit's ticket, which is 0 without writes. After a cache miss, returns the
 * scopes to hold for the next run instead.
 *
 * @template T
 * @param {Core} core
 * @param {(access: Access) => T} run
 * @returns {{ value: T, ticket: number } | { needs: string[] }}
 */
export function runOnce(core, run) {
  let isFinished = false;
  const access = () => {
    if (!isFinished) return core;
    throw invalid("a transaction or view was used after its function returned: read and write inside the function");
  };
  core.begin();
  let missed;
  try {
    const value = run(access);
    missed = core.missed();
    if (missed === undefined) {
      isFinished = true;
      return { value, ticket: core.commit() };
    }
  } catch (error) {
    // After a miss the function may throw anything.
    missed = isFinished ? undefined : core.missed();
    if (missed === undefined) throw error;
  } finally {
    if (!isFinished) core.abort();
    isFinished = true;
  }
  return { needs: JSON.parse(missed) };
}

/** @param {string | undefined} json */
const parse = (json) => (json === undefined ? undefined : JSON.parse(json));

/**
 * @param {Access} core
 * @param {Encode} encode
 * @returns {View}
 */
export function view(core, encode) {
  /** @type {<T>(name: string, from: number, count: number) => Item<T>[]} */
  const items = (name, from, count) => JSON.parse(core().items(checkName(name), checkIndex(from), count));
  return {
    counter: (name) => fromInteger(core().counter(checkName(name))),
    max(name) {
      const max = core().max(checkName(name));
      return max === undefined ? undefined : fromInteger(max);
    },
    register: (name) => parse(core().register(checkName(name))),
    set: (name) => JSON.parse(core().entries(checkName(name), false)),
    map(name) {
      const flat = JSON.parse(core().entries(checkName(name), true));
      const map = new Map();
      for (let index = 0; index < flat.length; index += 2) map.set(flat[index], flat[index + 1]);
      return map;
    },
    has: (name, member) => core().get(checkName(name), false, encode(member)) !== undefined,
    get: (name, key) => parse(core().get(checkName(name), true, checkText(key, "the key"))),
    list: (name) => items(name, 0, 2 ** 31),
    length: (name) => core().listLength(checkName(name)),
    at: (name, index) => /** @type {Item<never>[]} */ (items(name, index, 1))[0],
    indexOf: (name, id) => core().indexOf(checkName(name), checkText(id, "the id")),
    names: (scope) => JSON.parse(core().names(checkName(scope))),
    need(...scopes) {
      const errors = [];
      for (const scope of scopes) {
        try {
          core().need(checkName(scope));
        } catch (error) {
          errors.push(error);
        }
      }
      if (errors.length > 0) throw errors[0];
    },
  };
}

/**
 * @param {Access} core
 * @param {Encode} encode
 * @param {{ schedule(): void }} driver
 * @returns {Transaction}
 */
export function transaction(core, encode, driver) {
  const read = view(core, encode);
  return {
    counter: (name) => ({
      get: () => read.counter(name),
      add: (by) => core().count(checkName(name), toInteger(by)),
    }),
    max: (name) => ({
      get: () => read.max(name),
      raise: (to) => core().raise(checkName(name), toInteger(to)),
    }),
    register: (name) => ({
      get: () => read.register(name),
      put: (value) => core().assign(checkName(name), encode(value)),
    }),
    set: (name) => ({
      get: () => read.set(name),
      has: (member) => read.has(name, member),
      add: (member) => core().put(checkName(name), false, encode(member), ""),
      remove: (member) => core().remove(checkName(name), false, encode(member)),
    }),
    map: (name) => ({
      entries: () => read.map(name),
      get: (key) => read.get(name, key),
      put: (key, value) => core().put(checkName(name), true, checkText(key, "the key"), encode(value)),
      remove: (key) => core().remove(checkName(name), true, checkText(key, "the key")),
    }),
    list: (name) => ({
      get: () => read.list(name),
      length: () => read.length(name),
      at: (index) => read.at(name, index),
      indexOf: (id) => read.indexOf(name, id),
      insert: (index, value) => core().insert(checkName(name), checkIndex(index), encode(value)),
      push: (value) => core().insert(checkName(name), read.length(name), encode(value)),
      move: (id, index) => core().moveItem(checkName(name), checkText(id, "the id"), checkIndex(index)),
      update: (id, value) => core().updateItem(checkName(name), checkText(id, "the id"), encode(value)),
      remove: (id) => core().removeItem(checkName(name), checkText(id, "the id")),
    }),
    create(name) {
      core().create(checkName(name));
      // The name must be saved and fetched even if the transaction writes nothing.
      driver.schedule();
    },
    delete: (name) => core().delete(checkName(name)),
    names: read.names,
    need: read.need,
  };
}
