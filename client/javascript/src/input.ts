// Checks of arguments. Plain JavaScript has no type checker, and `fetch` would send almost anything as text.

import { checkOptions } from "./shared/options.js";
import { type TemporalDuration, isTemporalDuration, totalOf } from "./shared/temporal.js";

export interface RequestOptions {
  /** Ends the call, which then throws the signal's reason, or `OutcomeUnknown` if it may have taken effect. */
  signal?: AbortSignal | undefined;
}

/** A name such as `String`, `Object` or `Map`. Unlike `instanceof`, this holds across realms. */
export function typeOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

/** Refuses anything but an object with some of the `valid` members. */
export function checkMembers<T extends object>(options: T, valid: readonly (keyof T & string)[], owner: string): void {
  if (typeOf(options) !== "Object") {
    const expected = `an object with any of ${valid.join(", ")}`;
    throw new TypeError(`the options of ${owner} are of type ${typeOf(options)}: pass ${expected}`);
  }
  checkOptions(options, valid, owner);
}

/** The elements of a list. A string or a buffer is iterable too, but is a single value here. */
export function listOf<T>(list: Iterable<T>, what: string): T[] {
  if (typeof list !== "object" || list === null || ArrayBuffer.isView(list) || !(Symbol.iterator in list)) {
    throw new TypeError(`${what} must be a list, not of type ${typeOf(list)}: put a single value into [ ]`);
  }
  return Array.from(list);
}

/** The entries of an object or a map. */
export function entriesOf<K, V>(map: Readonly<Record<string, V>> | ReadonlyMap<K, V>, what: string): [K | string, V][] {
  if (typeOf(map) === "Map") return [...(map as ReadonlyMap<K, V>)];
  if (typeOf(map) === "Object") return Object.entries(map);
  throw new TypeError(`${what} cannot be of type ${typeOf(map)}: pass an object or a Map`);
}

export function checkText(text: string, what: string): string {
  if (typeof text !== "string") throw new TypeError(`${what} cannot be of type ${typeOf(text)}: pass a string`);
  // Encoding would replace it without an error.
  if (!text.isWellFormed()) throw new TypeError(`${what} has a lone surrogate: repair it with toWellFormed()`);
  return text;
}

/** Converts a `Temporal.Duration` for an option that counts whole units. Any other value is returned unchanged. */
export function inUnits<T>(value: T | TemporalDuration, unit: "seconds" | "milliseconds", option: string): T | number {
  if (!isTemporalDuration(value)) return value;
  const total = totalOf(value, unit, `the option '${option}'`);
  if (Number.isInteger(total)) return total;
  throw new RangeError(`the option '${option}' is ${String(value)}: round it to whole ${unit}`);
}

/** `fetch` would trim other keys, or refuse them like a network failure. */
export function checkKey(key: string | undefined): string | undefined {
  if (key === undefined || /^[!-~](?:[ -~]*[!-~])?$/.test(checkText(key, "'idempotencyKey'"))) return key;
  throw new TypeError(`'idempotencyKey' is ${JSON.stringify(key)}: use printable ASCII, without spaces at its ends`);
}

/** A node would ignore an invalid one, as the standard demands. */
export function checkTraceparent(value: string | undefined): string | undefined {
  const format = /^(?!ff)[\da-f]{2}-(?!0{32})[\da-f]{32}-(?!0{16})[\da-f]{16}-[\da-f]{2}$/;
  if (value === undefined || format.test(checkText(value, "'traceparent'"))) return value;
  throw new TypeError(`'traceparent' is ${JSON.stringify(value)}: pass a W3C trace context, 00-TRACE-SPAN-FLAGS`);
}
