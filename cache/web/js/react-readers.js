// Readers compute the hooks' values from a view. A reader returns its previous value if the content is the same, and
// otherwise reuses the unchanged parts, so that React can compare by identity.

import { invalid } from "./error.js";

/** @import { Changed, Item, Json, View } from "./api.js" */

/**
 * @template T
 * @typedef {(view: View, previous: T | undefined, changed: (name: string) => Changed) => T} Reader
 */

/**
 * Returns the parts of an array, a map, a set or a plain object, and `undefined` for anything else.
 *
 * @param {unknown} value
 * @returns {[unknown, unknown][] | undefined}
 */
function entriesOf(value) {
  if (typeof value !== "object" || value === null) return undefined;
  if (Array.isArray(value) || value instanceof Set) return [...value].map((part, index) => [index, part]);
  if (value instanceof Map) return [...value];
  return Object.getPrototypeOf(value) === Object.prototype ? Object.entries(value) : undefined;
}

/**
 * Returns a value equal to `next` that shares all it can with `previous`.
 *
 * @template T
 * @param {unknown} previous
 * @param {T} next
 * @returns {T}
 */
function reuse(previous, next) {
  if (Object.is(previous, next)) return next;
  const before = entriesOf(previous);
  const after = before && entriesOf(next);
  if (!before || !after || Object.getPrototypeOf(previous) !== Object.getPrototypeOf(next)) return next;
  const parts = new Map(before);
  const merged = after.map(([key, part]) => /** @type {const} */ ([key, reuse(parts.get(key), part)]));
  const isSame =
    merged.length === before.length &&
    merged.every(([key, part], index) => key === before[index]?.[0] && Object.is(part, before[index]?.[1]));
  if (isSame) return /** @type {T} */ (previous);
  if (Array.isArray(next)) return /** @type {T} */ (merged.map(([, part]) => part));
  if (next instanceof Set) return next;
  return /** @type {T} */ (next instanceof Map ? new Map(merged) : Object.fromEntries(merged));
}

/**
 * A view that refuses names outside a scope. Their changes would not run the query again, so its value would go stale.
 *
 * @param {View} view
 * @param {string} scope
 */
function confine(view, scope) {
  /** @param {unknown} name */
  const check = (name) => {
    if (typeof name !== "string" || name === scope || scope === "/") return;
    if (scope.endsWith("/") && name.startsWith(scope)) return;
    throw invalid(`a query over '${scope}' reads '${name}': widen its scope, or use a second hook`);
  };
  return new Proxy(view, {
    get(_, method) {
      const read = Reflect.get(view, method);
      if (typeof read !== "function") return read;
      return (/** @type {unknown[]} */ ...parameters) => {
        (method === "need" ? parameters : parameters.slice(0, 1)).forEach(check);
        return read.apply(view, parameters);
      };
    },
  });
}

/**
 * @template T
 * @param {string} scope
 * @param {(view: View) => T} read
 * @returns {Reader<T>}
 */
export const readQuery = (scope, read) => (view, previous) => reuse(previous, read(confine(view, scope)));

/** @param {Map<string, Json>} map */
const sortByKey = (map) => new Map([...map].toSorted(([a], [b]) => (a < b ? -1 : 1)));

/**
 * @param {string} name
 * @returns {Reader<ReadonlyMap<string, Json>>}
 */
export const readMap = (name) => (view, previous, changed) => {
  if (!previous) return sortByKey(view.map(name));
  /** @type {Map<string, Json> | undefined} */
  let next;
  let hasNewKeys = false;
  for (const key of changed(name).keys) {
    const before = previous.get(key);
    const value = reuse(before, view.get(name, key));
    if (value === before) continue;
    next ??= new Map(previous);
    hasNewKeys ||= before === undefined;
    if (value === undefined) next.delete(key);
    else next.set(key, value);
  }
  if (!next) return previous;
  return hasNewKeys ? sortByKey(next) : next;
};

/**
 * @param {string} name
 * @returns {Reader<readonly Item[]>}
 */
export const readList = (name) => (view, previous) => {
  const byId = new Map(previous?.map((item) => [item.id, item]));
  const items = view.list(name).map((item) => reuse(byId.get(item.id), item));
  const isSame = previous?.length === items.length && items.every((item, index) => item === previous[index]);
  return isSame ? previous : items;
};
