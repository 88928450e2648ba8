// JSON without silent changes, in both directions.

import { type ReviverContext, inexactSource } from "./shared/numbers.js";

const MAX_DEPTH = 1000;
/** A worker's limit. */
export const MAX_VALUE_BYTES = 1_044_480;

type Primitive = string | number | boolean | bigint | symbol | null | undefined | void;
type Data = Primitive | readonly Data[] | { readonly [key: string]: Data };

// prettier-ignore
type Converted<T> =
  unknown extends T ? T
  : T extends { toJSON(): infer Json } ? Json
  : T extends Data | Function ? T
  : T extends Map<infer Key, infer Value> ? Map<Converted<Key>, Converted<Value>>
  : T extends Set<infer Item> ? Set<Converted<Item>>
  : { [Name in keyof T]: Converted<T[Name]> };

/** The type of a recorded result: `undefined` becomes `null`, and `toJSON` is applied, so a `Date` becomes a string. */
export type Recorded<T> = T extends undefined ? null : Converted<T>;

/** Accepts a value only if recording may change `T`. For a type parameter it stays unresolved, and accepts nothing. */
export type IfConverted<T> = [T] extends [Converted<T>] ? never : unknown;

/** The type of a result after it has passed through JSON, where `undefined` becomes `null`. */
export type Returned<T> = T extends undefined ? null : T;

export type Path = (string | number)[];
export type Members = Record<string | number, unknown>;

export const isContainer = (value: unknown): value is Members => typeof value === "object" && value !== null;

export function hasToJson(value: unknown): value is { toJSON(): unknown } {
  return isContainer(value) && typeof value.toJSON === "function";
}

export function isPlain(value: object): boolean {
  // Not a comparison with Object.prototype, since some test runners load modules in another realm.
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

export const describeInstance = (value: object) => `an instance of ${value.constructor?.name || "a class"}`;

/** Says what is wrong, and adds the way to it to `path`. */
function findFlaw(value: unknown, ancestors: object[], path: Path): string | undefined {
  switch (typeof value) {
    case "boolean":
      return undefined;
    case "string":
      return value.isWellFormed() ? undefined : "a string with a lone surrogate: repair it with toWellFormed()";
    case "number":
      return Number.isFinite(value) ? undefined : `${value}: use a finite number, a string or null`;
    case "bigint":
      return "a bigint: convert it to a string";
    case "undefined":
      return "undefined: use null";
    case "object":
      return value === null ? undefined : findFlawInObject(value, ancestors, path);
    default:
      return `a ${typeof value}: leave it out`;
  }
}

function findFlawInObject(value: object, ancestors: object[], path: Path): string | undefined {
  if (ancestors.includes(value)) return "a circular reference: leave it out";
  if (ancestors.length >= MAX_DEPTH) return `nested more than ${MAX_DEPTH} levels deep: flatten it`;
  ancestors.push(value);
  if (Array.isArray(value)) {
    for (let index = 0; index < value.length; index++) {
      const found = findFlaw(value[index], ancestors, path);
      if (found) return (path.unshift(index), found);
    }
  } else if (isPlain(value)) {
    for (const key of Object.keys(value)) {
      // An undefined member is omitted and reads back as undefined, so it is as harmless as null.
      const found = findFlaw(key, ancestors, path) ?? findFlaw((value as Members)[key] ?? null, ancestors, path);
      if (found) return (path.unshift(key), found);
    }
  } else {
    return `${describeInstance(value)}: convert it to plain objects, arrays, strings and numbers`;
  }
  ancestors.pop();
  if (hasToJson(value) && JSON.stringify(value) !== JSON.stringify(Array.isArray(value) ? [...value] : { ...value })) {
    return "changed by its method toJSON: pass the result of that method, or a plain copy";
  }
  return undefined;
}

export function formatPath(path: Path): string {
  const isName = (step: string | number) => typeof step === "string" && /^[A-Za-z_$][\w$]*$/.test(step);
  return `$${path.map((step) => (isName(step) ? `.${step}` : `[${JSON.stringify(step)}]`)).join("")}`;
}

/** Says where and why {@link encode} would refuse a value. */
export function describeFlaw(value: unknown): string | undefined {
  const path: Path = [];
  const found = findFlaw(value, [], path);
  return found && `${formatPath(path.slice(0, 32))} is ${found}`;
}

/** Writes a value as JSON. Throws a TypeError with `what` and the path if the value would read back changed. */
export function encode(value: unknown, what: string): string {
  const found = describeFlaw(value);
  if (found === undefined) return JSON.stringify(value);
  throw new TypeError(`${what} cannot be written as JSON, because ${found}`);
}

/** Writes a name, a key or an id. */
export function encodeText(text: string, what: string): string {
  if (typeof text !== "string") throw new TypeError(`${what} must be a string, not ${typeof text}`);
  return encode(text, what);
}

/** Whether the value of a JSON text could have a flaw. That is rare, and this is faster than searching the value. */
export function mayHaveFlaw(json: string): boolean {
  return json.length > 2 * MAX_DEPTH || /\\ud[89a-f]/i.test(json);
}

/** In place of a number that JavaScript would change. */
class Inexact {
  readonly source: string;

  constructor(source: string) {
    this.source = source;
  }
}

/** A reviver that marks the numbers which JavaScript would change, for {@link findInexact}. */
export function markInexact(_key: string, value: unknown, context: ReviverContext): unknown {
  const source = inexactSource(value, context);
  return source === undefined ? value : new Inexact(source);
}

/**
 * Parses valid JSON with {@link markInexact}. A reviver recurses, so a caller's deep value would overflow the stack.
 * Such a value is cut far enough below the limit that {@link describeFlaw} still refuses it.
 */
export function parseMarked(json: string): unknown {
  let isCut = false;
  // The leading null is revived first, when the rest is parsed but not yet visited.
  const wrapped = JSON.parse(`[null,${json}]`, function (this: Members, key, value: unknown, context) {
    if (!isCut) cutBelow(this, MAX_DEPTH + 10);
    isCut = true;
    return markInexact(key, value, context);
  });
  return wrapped[1];
}

function cutBelow(container: Members, levels: number): void {
  for (const [key, member] of Object.entries(container)) {
    if (!isContainer(member)) continue;
    if (levels === 0) container[key] = null;
    else cutBelow(member, levels - 1);
  }
}

/** Says why a value cannot be used, if {@link markInexact} has marked a number in it. */
export function findInexact(value: unknown): string | undefined {
  const pending = [value];
  while (pending.length > 0) {
    const next = pending.pop();
    if (next instanceof Inexact) {
      return `JavaScript cannot hold the number ${next.source.slice(0, 50)} exactly: send it as a string`;
    }
    if (isContainer(next)) for (const member of Object.values(next)) pending.push(member);
  }
  return undefined;
}
