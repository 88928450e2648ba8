// Applies a function's `parse` option. It runs in every replay, and must give the same value each time.
//
// Its clock stands at the call's start. A random value shows when it runs twice. What differs only between processes
// or over time shows in a fingerprint, which the worker compares for each effect.

import { type Path, formatPath, hasToJson } from "./json.js";
import { fnv1a } from "./random.js";

export interface ParsedInput {
  value: unknown;
  /** Of what `parse` has added or changed, if anything. Stored calls depend on its algorithm. */
  fingerprint?: number;
}

/** A property of an object. */
type Field = [owner: object, key: string];

interface Change {
  text: string;
  /** The innermost field through which the function must go to reach the value. */
  field: Field | undefined;
}

/** Runs synchronous code for which `new Date()` and `Date.now()` are `time`. */
function atTime<T>(time: number, code: () => T): T {
  const original = Date;
  let isStopped = true;
  // The code may keep a reference to it.
  const now = () => (isStopped ? time : original.now());
  const stopped: DateConstructor = new Proxy(original, {
    construct: (target, values, derived) => {
      return Reflect.construct(target, values.length > 0 ? values : [now()], derived === stopped ? target : derived);
    },
    get: (target, name) => (name === "now" ? now : Reflect.get(target, name)),
  });
  Reflect.set(globalThis, "Date", stopped);
  try {
    return code();
  } finally {
    isStopped = false;
    Reflect.set(globalThis, "Date", original);
  }
}

/** The primitive values in `parsed` that `input` does not have in the same place, by their paths. */
function findChanges(parsed: unknown, input: unknown): Map<string, Change> {
  const changes = new Map<string, Change>();
  const seen = new Set<object>();
  const path: Path = [];
  function visit(member: unknown, before: unknown, field: Field | undefined, isInCopy: boolean): void {
    let value = hasToJson(member) ? member.toJSON() : member;
    if (value === before || typeof value === "function") return;
    if (typeof value !== "object" || value === null) {
      changes.set(formatPath(path), { text: `${typeof value} ${String(value)}`, field });
      return;
    }
    if (seen.has(member as object)) return;
    seen.add(member as object);
    if (value instanceof Map || value instanceof Set) value = [...value];
    isInCopy ||= value !== member;
    const hasFields = !isInCopy && !Array.isArray(value) && !ArrayBuffer.isView(value);
    for (const [key, inner] of Array.isArray(value) ? value.entries() : Object.entries(value as object)) {
      path.push(key);
      const innerField: Field | undefined = hasFields ? [value as object, String(key)] : field;
      visit(inner, (before as Record<string, unknown> | undefined)?.[key], innerField, isInCopy);
      path.pop();
    }
  }
  visit(parsed, input, undefined, false);
  return changes;
}

/** Makes reading a field call `refuse`, until it is assigned. Returns whether that is possible. */
function withhold([owner, key]: Field, refuse: () => never): boolean {
  const set = (value: unknown) => Object.defineProperty(owner, key, { value, writable: true });
  return Reflect.defineProperty(owner, key, { get: refuse, set });
}

/** Throws what `parse` throws. `refuse` is called at the use of a value on which two runs of `parse` disagree. */
export function parseInput(
  parse: (input: unknown) => unknown,
  input: unknown,
  began: number,
  refuse: (path: string) => never,
): ParsedInput {
  // Some validators write their defaults into the argument.
  const run = () => atTime(began, () => parse(structuredClone(input)));
  const value = run();
  const changes = findChanges(value, input);
  if (changes.size === 0) return { value };
  const again = findChanges(run(), input);
  const withheld = new Set<Field | undefined>();
  for (const [path, { text, field }] of changes) {
    const other = again.get(path);
    if (other?.text === text || withheld.has(field)) continue;
    // An object that both runs return belongs to other calls too.
    if (field === undefined || field[0] === other?.field?.[0] || !withhold(field, () => refuse(path))) refuse(path);
    withheld.add(field);
  }
  let sum = 0;
  for (const [path, { text, field }] of changes) {
    if (withheld.has(field)) continue;
    sum = (sum + fnv1a(`${path} ${text}`)) >>> 0;
  }
  return { value, fingerprint: sum || 1 };
}
