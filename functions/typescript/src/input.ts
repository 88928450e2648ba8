// Applies a function's `parse` option. It runs in every replay, and the call must keep the values that it generates.
//
// A default from the clock is set to the call's start, so it is the same in each run. All defaults also go into the
// memo of the first effects, as a JSON object by their paths, and a replay takes them from there. Stored calls depend
// on both.

import type { Execution } from "./execution.js";
import { type Members, type Path, formatPath, hasToJson, isContainer } from "./json.js";

/** A memo has at most 1,024 bytes. */
const MAX_DEFAULTS_BYTES = 960;
/** A time in ISO 8601, or in seconds or milliseconds since 1970. */
const TIME = /\d{4}-\d\d-\d\d(?:T\d\d:\d\d(?::\d\d(?:\.\d{3}Z)?)?)?|(?<![\d.])[12]\d{9}(?:\d{3})?(?!\d)/g;

const MAX_CLOCKS = 1000;
/** The functions, paths and offsets of defaults that have moved with the clock. */
const clocks = new Set<string>();
type Parse = (input: unknown) => unknown;
type Parsed = { value: unknown; defaults: string | undefined };

const isCollection = (value: unknown) => value instanceof Map || value instanceof Set;
/** Cuts times short, so that two readings of the clock are equal, and random numbers of their size are not. */
const roughly = (text = "") => text.replace(TIME, (found) => found.slice(0, 7));

function toText(value: unknown): string | undefined {
  try {
    return JSON.stringify(isCollection(value) ? [...value] : typeof value === "bigint" ? String(value) : value);
  } catch {
    return undefined;
  }
}

/** A value of the same class as `model`, such as a string or a `Date`, that has this text. */
function fromText(text: string, model: unknown): unknown {
  try {
    const type = (model as object).constructor;
    const value: unknown = isContainer(model) ? Reflect.construct(type, [JSON.parse(text)]) : type(JSON.parse(text));
    return toText(value) === text ? value : undefined;
  } catch {
    return undefined;
  }
}

/** Parses an input. One that a check against the clock refuses by now is judged as of the call's start. */
function parseAsOf(began: number, parse: () => unknown): unknown {
  try {
    return parse();
  } catch (refusal) {
    // Only here, since some libraries recognize the class `Date` by its identity. The code may keep a reference.
    const real = Date;
    const now = () => (globalThis.Date === stopped ? began : real.now());
    const stopped: DateConstructor = new Proxy(real, {
      construct: (_, values, type) => Reflect.construct(real, values.length > 0 ? values : [now()], type),
      get: (_, name) => (name === "now" ? now : Reflect.get(real, name)),
    });
    globalThis.Date = stopped;
    try {
      return parse();
    } catch {
      throw refusal;
    } finally {
      globalThis.Date = real;
    }
  }
}

/** `kept` has the `defaults` of an earlier run. Only with `isExact` are random ones told from others. May throw. */
export function parseInput(parse: Parse, execution: Execution, kept: string | undefined, isExact = !!kept): Parsed {
  const { input = null, now: began } = execution.start;
  // Some validators write their defaults into the argument. The array gives the whole input an owner.
  const run = () => [parseAsOf(began, () => parse(structuredClone(input)))];
  const [before, parsed, after] = [Date.now(), run(), Date.now()];
  const earlier = JSON.parse(kept ?? "{}") as Members;
  const [random, constant]: [string[], string[]] = [[], []];
  const path: Path = [];
  const ancestors = new Set<unknown>();
  const pick = (root: unknown) => path.reduce((outer, key) => (outer as Members | undefined)?.[key], root);
  let second: unknown, later: unknown, inputText: string | undefined;

  /** A time that only happens to be the present must stay, such as a deadline for which the call has slept. */
  function rewind(found: string, text: string, isAdded: boolean): string {
    const isIso = found.includes("-");
    const format = (time: number) => (isIso ? new Date(time).toISOString() : String(time)).slice(0, found.length);
    inputText ??= JSON.stringify(input);
    if (found.length !== (isIso ? 24 : 13)) {
      if (found < format(before) || found > format(after)) return found;
      if (inputText.search(TIME) < 0) return format(began);
      if (!kept && found !== format(began)) execution.warn("a default from the clock may have changed: use ctx.now()");
      return found;
    }
    const time = isIso ? Date.parse(found) : Number(found);
    const offset = Math.floor((time - before) / 1000) * 1000;
    if (!(time - offset <= after)) return found;
    const key = `${execution.start.function} ${path.join()} ${offset}`;
    if (!(offset === 0 && isAdded && !inputText.includes(found)) && !clocks.has(key)) {
      // Does it move with the clock? In workerd the clock stands while code runs, so the wait for a tick has a limit.
      for (let tries = 0; tries < 50_000 && Date.now() <= after;) tries++;
      if (toText(pick((later ??= run()))) === text) return found;
      if (isAdded && offset !== 0 && clocks.size < MAX_CLOCKS) clocks.add(key);
    }
    return format(began + offset);
  }

  /** Returns what replaces the value, if anything. */
  function visit(value: unknown, sent: unknown): PropertyDescriptor | undefined {
    if (value === sent || ancestors.has(value)) return undefined;
    if (isContainer(value) && isContainer(sent) && !isCollection(value)) return visitMembers(value, sent);
    const isLeaf = !isContainer(value) || value instanceof Date;
    const other = isLeaf && sent === undefined && !isExact ? value : pick((second ??= run()));
    // An object that both runs return belongs to other calls too.
    if (!isLeaf && value === other) return undefined;
    if (!isLeaf && !hasToJson(value) && !isCollection(value) && !ArrayBuffer.isView(value))
      return visitMembers(value, {});
    const text = toText(value);
    if (text === undefined) return undefined;
    const name = formatPath(path.slice(1));
    const isRandom = other !== value && roughly(toText(other)) !== roughly(text);
    const rewound = text.replace(TIME, (found) => rewind(found, text, sent === undefined));
    const wanted = toText(earlier[name]) ?? rewound;
    if (isRandom || sent === undefined) (isRandom ? random : constant).push(`${JSON.stringify(name)}:${wanted}`);
    if (isRandom && kept !== undefined && !(name in earlier)) {
      const field = name.replace(/\[\d+\]/g, "[]");
      execution.warn(`'parse' generates ${field} anew in each replay: let the caller send it, or use ctx.uuid()`);
    }
    const restored = wanted === text ? value : fromText(wanted, value);
    if (restored === undefined) execution.warn(`a replay cannot keep the default of ${name}: make it a string`);
    else if (!isRandom && wanted !== rewound) execution.warn(`${name} has a new default, but keeps its first`);
    return wanted === text || restored === undefined ? undefined : { value: restored };
  }

  function visitMembers(value: Members, sent: Members): PropertyDescriptor | undefined {
    ancestors.add(value);
    const prototype = Object.getPrototypeOf(value) as object | null;
    let owner = value;
    for (const [key, member] of Array.isArray(value) ? value.entries() : Object.entries(value)) {
      path.push(key);
      const change = visit(member, sent[key]);
      path.pop();
      if (change === undefined) continue;
      if (Object.isFrozen(owner)) owner = Object.assign(Array.isArray(value) ? [] : Object.create(prototype), value);
      Reflect.defineProperty(owner, key, change);
    }
    ancestors.delete(value);
    return owner === value ? undefined : { value: Object.freeze(owner) };
  }

  visit(parsed, [input]);
  let bytes = 0; // At most three for each character beyond ASCII.
  const fits = (entry: string) => (bytes += entry.replace(/[^ -~]/g, "...").length + 1) <= MAX_DEFAULTS_BYTES;
  const fitting = [...random, ...constant].filter(fits);
  if (bytes > MAX_DEFAULTS_BYTES && !isExact) return parseInput(parse, execution, kept, true);
  return { value: parsed[0], defaults: bytes > 0 ? `{${fitting.join()}}` : undefined };
}
