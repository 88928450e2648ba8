// Validates users' arguments, and encodes values as canonical JSON (RFC 8785), so that equal values have the same
// encoding in every language.

import { invalid } from "./error.js";

const MAX_DEPTH = 100;

/** @param {unknown} value */
function describe(value) {
  if (typeof value === "object" && value !== null) return `an instance of ${value.constructor?.name ?? "a class"}`;
  return value == null || typeof value === "number" ? String(value) : `a ${typeof value}`;
}

/**
 * Requires a well-formed string. Encoding as UTF-8 would silently turn a lone surrogate into another character.
 *
 * @param {unknown} text
 * @param {string} label
 */
export function checkText(text, label) {
  if (typeof text !== "string") throw invalid(`${label} is ${describe(text)}: expected a string`);
  if (!text.isWellFormed()) throw invalid(`${label} has a lone surrogate: repair it with toWellFormed()`);
  return text;
}

/** @param {unknown} name */
export const checkName = (name) => checkText(name, "the name");

/** @param {unknown} value */
export function toInteger(value) {
  if (Number.isSafeInteger(value)) return BigInt(Number(value));
  if (typeof value === "bigint" && BigInt.asIntN(64, value) === value) return value;
  const shown = typeof value === "bigint" ? value : describe(value);
  throw invalid(`${shown} is not a 64-bit integer: pass a whole number, as a BigInt if it is beyond 2^53`);
}

/** @param {bigint} value */
export function fromInteger(value) {
  const number = Number(value);
  return Number.isSafeInteger(number) ? number : value;
}

/**
 * @param {unknown} index
 * @returns {number}
 */
export function checkIndex(index) {
  if (Number.isInteger(index) && Number(index) >= 0) return Math.min(Number(index), 2 ** 31);
  throw invalid(`the index is ${describe(index)}: expected a non-negative integer`);
}

/** @typedef {(value: unknown) => string} Encode */

/** @type {Encode} */
export const canonical = (value) => serialize(value, [], false);

/** @type {Encode} Leaves out properties that are `undefined`. */
export const canonicalWithoutUndefined = (value) => serialize(value, [], true);

/**
 * @param {unknown} value
 * @param {(string | number)[]} path The keys that lead from the root to `value`.
 * @param {boolean} omitsUndefined
 * @returns {string}
 */
function serialize(value, path, omitsUndefined) {
  if (typeof value === "string") {
    return JSON.stringify(value.isWellFormed() ? value : checkText(value, describePath(path)));
  }
  if (value === null || typeof value === "boolean" || Number.isFinite(value)) return String(value);
  if (!Array.isArray(value) && !isPlain(value)) {
    const option = value === undefined && typeof path.at(-1) === "string" ? ", or set the option omitUndefined" : "";
    const advice = `convert it, or leave it out${option}`;
    throw invalid(`${describePath(path)} is ${describe(value)}, which JSON cannot represent: ${advice}`);
  }
  if (path.length === MAX_DEPTH) {
    throw invalid(`the value is more than ${MAX_DEPTH} deep, or contains itself: flatten it`);
  }
  /** @type {(key: string | number, child: unknown) => string} */
  const serializeChild = (key, child) => {
    path.push(key);
    const text = serialize(child, path, omitsUndefined);
    path.pop();
    return text;
  };
  if (Array.isArray(value)) return `[${Array.from(value, (child, index) => serializeChild(index, child)).join()}]`;
  // The default order is that of UTF-16 code units, which the RFC requires.
  const keys = Object.keys(value).filter((key) => !omitsUndefined || value[key] !== undefined).toSorted();
  const members = keys.map((key) => `${JSON.stringify(checkText(key, "a key"))}:${serializeChild(key, value[key])}`);
  return `{${members.join()}}`;
}

/**
 * Whether a value is a plain object. Also accepts objects from other frames, which have their own `Object.prototype`.
 *
 * @param {unknown} value
 * @returns {value is Record<string, unknown>}
 */
function isPlain(value) {
  if (typeof value !== "object" || value === null) return false;
  const prototype = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** @param {(string | number)[]} path */
const describePath = (path) => (path.length ? `the value at ${path.join(".")}` : "the value");
