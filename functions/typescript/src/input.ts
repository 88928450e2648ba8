// Applies a function's `parse` option. It runs in every replay, and the call must keep the values that it generates.
//
// The clock stands at the call's start, so what follows from it is the same in each run. All defaults also go into the
// memo of the first effects, as a JSON object by their paths, and a replay takes them from there. Stored calls depend
// on both.

import { atTime } from "./clock.js";
import type { Execution } from "./execution.js";
import { type Members, type Path, formatPath, hasToJson, isContainer } from "./json.js";

/** A memo has at most 1,024 bytes. */
const MAX_DEFAULTS_BYTES = 960;
/** A time in ISO 8601, or in milliseconds since 1970. */
const TIME = /\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z|(?<![\d.])[12]\d{12}(?!\d)/g;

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

/** Copies the dates that a library has left unconverted in `stopped`, since it did not recognize the class. */
function restoreDates(stopped: unknown, real: unknown, seen = new Set<unknown>()): void {
  if (!isContainer(stopped) || !isContainer(real) || stopped === real || seen.has(real)) return;
  seen.add(real);
  for (const [key, member] of Object.entries(real)) {
    const isUnconverted = member instanceof Date && stopped[key] != null && !(stopped[key] instanceof Date);
    if (isUnconverted) Reflect.set(stopped, key, member);
    else restoreDates(stopped[key], member, seen);
  }
}

/**
 * Parses an input as of the call's start. Some libraries recognize the class `Date` by its identity, so a second run
 * has the real one. It counts alone if the first has not read the clock, or has refused the input.
 */
function parseAsOf(began: number, parse: () => unknown): { value: unknown; isStopped: boolean } {
  let isStopped = false;
  let value: unknown;
  try {
    value = atTime(began, parse, () => (isStopped = true));
  } catch {
    isStopped = false;
  }
  if (!isStopped) return { value: parse(), isStopped };
  try {
    restoreDates(value, parse());
  } catch {
    // A time that had to be in the future stays valid.
  }
  return { value, isStopped };
}

/** `kept` has the `defaults` of an earlier run. Only with `isExact` are random ones told from others. May throw. */
export function parseInput(parse: Parse, execution: Execution, kept: string | undefined, isExact = !!kept): Parsed {
  const { input = null, now: began } = execution.start;
  // Some validators write their defaults into the argument. The array gives the whole input an owner.
  const parseCopy = () => parseAsOf(began, () => [parse(structuredClone(input))]);
  const run = () => parseCopy().value;
  const [before, { value: parsed, isStopped }, after] = [Date.now(), parseCopy(), Date.now()];
  const earlier = JSON.parse(kept ?? "{}") as Members;
  const [random, constant]: [string[], string[]] = [[], []];
  const path: Path = [];
  const ancestors = new Set<unknown>();
  const pick = (root: unknown) => path.reduce((outer, key) => (outer as Members | undefined)?.[key], root);
  let second: unknown, later: unknown, inputText: string | undefined;

  /**
   * No clock can be stopped for a reference that was taken earlier, as in `.default(Date.now)`. A time that only
   * happens to be the present must stay, such as a deadline for which the call has slept.
   */
  function rewind(found: string, isAdded: boolean): string {
    const isIso = found.includes("-");
    const time = isIso ? Date.parse(found) : Number(found);
    const offset = Math.floor((time - before) / 1000) * 1000;
    if (!(time - offset <= after)) return found;
    if (offset !== 0 || !isAdded || isStopped || (inputText ??= JSON.stringify(input)).includes(found)) {
      // Does it move with the clock? In workerd the clock stands while code runs, so the wait for a tick has a limit.
      if (later === undefined) for (let tries = 0; tries < 50_000 && Date.now() <= after;) tries++;
      if (toText(pick((later ??= run())))?.includes(found) ?? true) return found;
    }
    return isIso ? new Date(began + offset).toISOString() : String(began + offset);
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
    const rewound = text.replace(TIME, (found) => rewind(found, sent === undefined));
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
  return { value: (parsed as [unknown])[0], defaults: bytes > 0 ? `{${fitting.join()}}` : undefined };
}
