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
  /** The place at which two runs of `parse` disagree. */
  unstablePath?: string;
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
function findChanges(parsed: unknown, input: unknown): Map<string, string> {
  const changes = new Map<string, string>();
  const seen = new Set<object>();
  const path: Path = [];
  function visit(member: unknown, before: unknown): void {
    let value = hasToJson(member) ? member.toJSON() : member;
    if (value === before || typeof value === "function") return;
    if (typeof value !== "object" || value === null) {
      changes.set(formatPath(path), `${typeof value} ${String(value)}`);
      return;
    }
    if (seen.has(member as object)) return;
    seen.add(member as object);
    if (value instanceof Map || value instanceof Set) value = [...value];
    for (const [key, inner] of Array.isArray(value) ? value.entries() : Object.entries(value as object)) {
      path.push(key);
      visit(inner, (before as Record<string, unknown> | undefined)?.[key]);
      path.pop();
    }
  }
  visit(parsed, input);
  return changes;
}

/** Throws what `parse` throws. */
export function parseInput(parse: (input: unknown) => unknown, input: unknown, began: number): ParsedInput {
  // Some validators write their defaults into the argument.
  const run = () => atTime(began, () => parse(structuredClone(input)));
  const value = run();
  const changes = findChanges(value, input);
  if (changes.size === 0) return { value };
  const again = findChanges(run(), input);
  let sum = 0;
  for (const [path, text] of changes) {
    if (again.get(path) !== text) return { value, unstablePath: path };
    sum = (sum + fnv1a(`${path} ${text}`)) >>> 0;
  }
  return { value, fingerprint: sum || 1 };
}
