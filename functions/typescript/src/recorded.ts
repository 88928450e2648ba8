// The results of effects. The effect has taken place, so every result is recorded, as far as that is possible.
//
// Plain data, and what `toJSON` turns into it, is ordinary JSON. Any other result is {"$flexlog": ["result", VALUE]},
// and each special value within it is {"$flexlog": [KIND, CONTENT]}. Stored calls depend on this format.
// What cannot be recorded comes back as a stand-in, whose use makes the call stuck.

import { MAX_VALUE_BYTES, describeFlaw, describeInstance, hasToJson, isContainer, isPlain } from "./json.js";
import { messageOf } from "./shared/causes.js";

const TAG = "$flexlog";
/** Stored results may have arrays' properties as a note: three tabs, and the bits of its JSON, a tab for each 1. */
const NOTE = /"done":([[{])\t{3}( \t \t\t \t\t[\t ]+)/g;
/** Each level may take five levels of JSON. */
const MAX_DEPTH = 190;
/** A longer property of an array, such as the `input` of a match, must not crowd out its elements. */
const MAX_PROPERTY_CHARACTERS = 1 << 14;
const SHORT_PROPERTY_CHARACTERS = 64;

type Entries = [key: string, value: unknown][];
export type Note = [path: string[], properties: Entries][];
type Special =
  | [kind: "result", value: unknown]
  | [kind: "undefined"]
  | [kind: "bigint" | "number" | "string" | "lost", text: string]
  | [kind: "Map" | "Set", items: unknown[]]
  | [kind: "array", items: unknown[], properties: Entries]
  | [kind: "object", entries: Entries]
  | [kind: "instance", entries: Entries, what: string];

function isTagged(value: unknown): value is { [TAG]: Special } {
  return isContainer(value) && Object.hasOwn(value, TAG);
}

/** Such as the `count` of a query's rows. Own keys list the indexes first, and then `length`. */
function propertiesOf(array: unknown[]): string[] {
  const names = Object.getOwnPropertyNames(array);
  return names.slice(names.lastIndexOf("length") + 1).filter((name) => typeof Reflect.get(array, name) !== "function");
}

function hasArrayProperties(value: unknown): boolean {
  if (Array.isArray(value) && propertiesOf(value).length > 0) return true;
  return isContainer(value) && Object.values(value).some(hasArrayProperties);
}

class Recorder {
  hasSpecial = false;
  readonly #ancestors = new Set<object>();
  readonly #propertyLimit: number;
  #count = 0;

  constructor(propertyLimit: number) {
    this.#propertyLimit = propertyLimit;
  }

  #special(...special: Special): object {
    this.hasSpecial = true;
    return { [TAG]: special };
  }

  convert(original: unknown, isInInstance: boolean): unknown {
    if (++this.#count > MAX_VALUE_BYTES) throw new RangeError("it is too large");
    if (original instanceof Date && Number.isNaN(original.getTime())) return this.#special("lost", "an invalid Date");
    const value = hasToJson(original) ? original.toJSON() : original;
    switch (typeof value) {
      case "boolean":
        return value;
      case "string":
        return value.isWellFormed() ? value : this.#special("string", JSON.stringify(value));
      case "number":
        return Number.isFinite(value) ? value : this.#special("number", String(value));
      case "bigint":
        return this.#special("bigint", String(value));
      case "undefined":
        return this.#special("undefined");
      case "object": {
        if (value === null) return null;
        if (this.#ancestors.has(value)) return this.#special("lost", "a circular reference");
        if (this.#ancestors.size >= MAX_DEPTH) return this.#special("lost", "a value that is nested too deeply");
        this.#ancestors.add(value);
        const converted = this.#convertObject(value, isInInstance);
        this.#ancestors.delete(value);
        return converted;
      }
      default:
        return this.#special("lost", `a ${typeof value}`);
    }
  }

  #convertObject(value: object, isInInstance: boolean): unknown {
    const items = (list: Iterable<unknown>) => Array.from(list, (item) => this.convert(item, isInInstance));
    if (Array.isArray(value)) {
      const properties: Entries = propertiesOf(value).map((name) => [name, this.#property(value, name)]);
      return properties.length > 0 ? this.#special("array", items(value), properties) : items(value);
    }
    if (value instanceof Map) return this.#special("Map", items(value));
    if (value instanceof Set) return this.#special("Set", items(value));
    if (isPlain(value)) {
      const entries = this.#entries(value, isInInstance);
      return isTagged(value) ? this.#special("object", entries) : Object.fromEntries(entries);
    }
    const what = describeInstance(value);
    // Instances within instances lead to sockets and connection pools.
    if (isInInstance || ArrayBuffer.isView(value)) return this.#special("lost", what);
    return this.#special("instance", this.#entries(value, true), what);
  }

  #property(array: unknown[], name: string): unknown {
    const converted = this.convert(Reflect.get(array, name), true);
    const fits = JSON.stringify(converted).length <= this.#propertyLimit;
    return fits ? converted : this.#special("lost", `the large property '${name}' of an array`);
  }

  #entries(value: object, isInInstance: boolean): Entries {
    if (!Object.keys(value).every((key) => key.isWellFormed())) throw new TypeError("a key has a lone surrogate");
    const members = Object.entries(value).filter(([, member]) => member !== undefined || isInInstance);
    return members.map(([key, member]) => [key, this.convert(member, isInInstance)]);
  }
}

/** Writes any result as JSON. */
export function recordResult(result: unknown): string {
  const wrap = (value: unknown) => JSON.stringify({ [TAG]: ["result", value] });
  try {
    if (!isTagged(result) && !describeFlaw(result) && !hasArrayProperties(result)) return JSON.stringify(result);
    for (const limit of [MAX_PROPERTY_CHARACTERS, SHORT_PROPERTY_CHARACTERS]) {
      const recorder = new Recorder(limit);
      const converted = recorder.convert(result, false);
      if (!recorder.hasSpecial) return JSON.stringify(converted);
      const json = wrap(converted);
      if (new TextEncoder().encode(json).length <= MAX_VALUE_BYTES) return json;
    }
    throw new RangeError("it is too large");
  } catch (error) {
    return wrap({ [TAG]: ["lost", `a value (${messageOf(error).slice(0, 200).toWellFormed()})`] });
  }
}

function isWrapped(value: unknown): boolean {
  return isTagged(value) && value[TAG]?.[0] === "result" && Object.keys(value).length === 1;
}

/** Called with a description of what the function needs and the journal lacks. */
type OnLost = (what: string) => never;

const standIns = new WeakSet<object>();

export const isStandIn = (value: object) => standIns.has(value);

/** An object that has only the given fields. Every question about anything else is refused, since it has no answer. */
function standIn(what: string, fields: object | undefined, onLost: OnLost): object {
  const refuse = (name: string | symbol) => onLost(`'${String(name)}' of ${what}`);
  const proxy = new Proxy(fields ?? {}, {
    get: (target, name) => {
      if (Object.hasOwn(target, name)) return Reflect.get(target, name);
      // Promises and JSON.stringify look for these in every value.
      return name === "then" || name === "toJSON" ? undefined : refuse(name);
    },
    has: (target, name) => Object.hasOwn(target, name) || refuse(name),
    ownKeys: (target) => (fields === undefined ? onLost(what) : Reflect.ownKeys(target)),
    getPrototypeOf: () => onLost(what),
  });
  standIns.add(proxy);
  return proxy;
}

/** They are not enumerable, so that the array equals one with the same elements. */
function withProperties(array: unknown, properties: Entries): unknown {
  if (!Array.isArray(array)) return array;
  for (const [name, value] of properties)
    Object.defineProperty(array, name, { value, writable: true, configurable: true });
  return array;
}

function restore(value: unknown, onLost: OnLost): unknown {
  if (!isContainer(value)) return value;
  const items = (list: unknown[]) => list.map((item) => restore(item, onLost));
  const object = (entries: Entries) => Object.fromEntries(items(entries) as Entries);
  if (Array.isArray(value)) return items(value);
  if (!isTagged(value)) return object(Object.entries(value));
  const special = value[TAG];
  switch (special[0]) {
    case "result":
      return restore(special[1], onLost);
    case "undefined":
      return undefined;
    case "bigint":
      return BigInt(special[1]);
    case "number":
      return Number(special[1]);
    case "string":
      return JSON.parse(special[1]);
    case "array":
      return withProperties(items(special[1]), items(special[2]) as Entries);
    case "Map":
      return new Map(items(special[1]) as Entries);
    case "Set":
      return new Set(items(special[1]));
    case "object":
      return object(special[1]);
    case "instance":
      return standIn(special[2], object(special[1]), onLost);
    case "lost":
      return standIn(special[1], undefined, onLost);
    default:
      return standIn("a value from a newer version of this package", undefined, onLost);
  }
}

/** Moves the note of each `done` in a line into a member beside it. A JSON string holds no literal tab. */
export function revealNotes(line: string): string {
  if (!line.includes("\t")) return line;
  return line.replace(NOTE, (_, bracket: string, space: string) => {
    const octets = space.replaceAll(" ", "0").replaceAll("\t", "1").match(/.{8}/g) ?? [];
    const note = new TextDecoder().decode(Uint8Array.from(octets, (bits) => Number.parseInt(bits, 2)));
    return `"note":${note},"done":${bracket}`;
  });
}

/** Reads what {@link recordResult} has written. */
export function restoreResult(recorded: unknown, note: Note | undefined, onLost: OnLost): unknown {
  for (const [path, properties] of note ?? []) {
    const array = path.reduce((outer, key) => Object.getOwnPropertyDescriptor(outer, key)?.value, recorded);
    withProperties(array, restore(properties, onLost) as Entries);
  }
  return isWrapped(recorded) ? restore(recorded, onLost) : recorded;
}
