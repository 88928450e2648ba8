// What users name: functions, tables, and the targets of calls.

import type { KeyedContext, MessageContext } from "./context.js";
import { type Duration, toSeconds } from "./duration.js";
import { encode, encodeText } from "./json.js";
import { checkOptions } from "./shared/options.js";

/** Keys a member that exists only for the type checker. */
declare const types: unique symbol;

/** Shared state: a value for each key. */
export interface Table<T> {
  readonly name: string;
  readonly [types]?: (value: T) => T;
}

/** What can be called: a function without keys, or a keyed function with one of its keys. */
export interface Target<I, O> {
  readonly name: string;
  readonly key: string | null;
  readonly [types]?: (input: I) => O;
}

/** A function of which many calls run at once. */
export interface Fn<I, O> extends Target<I, O> {
  readonly key: null;
}

/** A function that runs one call at a time for each key, together with all whose names match up to the last dot. */
export interface Keyed<I, O> {
  readonly name: string;
  key(key: string): Target<I, O>;
}

/** A function with its code, which a handler can serve. */
export interface Definition {
  readonly name: string;
  readonly implementation: Implementation;
}

type Code = (ctx: never, input: never) => unknown;

/** What a handler needs of a function. Its members are not part of the API. */
export interface Implementation {
  readonly isKeyed: boolean;
  readonly limits: readonly object[];
  readonly parse: ((input: unknown) => unknown) | undefined;
  readonly run: Code;
}

/** The id of a call whose result has the type `O`. Any string can be used as one. */
export type CallId<O = unknown> = string & { readonly [types]?: () => O };

/** Where a signal or message goes: a call's id, or `f.key(KEY)` for the oldest unfinished call with that key. */
export type Recipient = string | Target<never, unknown>;

export type Delivery = "signal" | "message";
export type Address = { id: string } | { function: string; key: string };

/** The arguments after a target. The input may be left out if the function takes none. */
export type CallArguments<I, Options> = undefined extends I
  ? [input?: I, options?: Options]
  : [input: I, options?: Options];

/**
 * A limit across all workers: at most `concurrency` calls at once, or `rate` calls in each `period`. With `per` it
 * holds for each key, or for each value at a JSON pointer into the input, such as `/customer`.
 */
export type Limit = (
  { concurrency: number; rate?: never } | { rate: number; period: Duration; concurrency?: never }
) & {
  per?: "key" | `/${string}`;
};

export interface FunctionOptions<I> {
  limits?: readonly Limit[];
  /**
   * Checks the input before the function runs, as a schema's `parse` does. If it throws, the call fails, or is stuck
   * if a schedule or consumer started it. It runs in every replay, with the clock at the call's start.
   */
  parse?: (input: unknown) => I;
}

/** The input of a function that consumes a color or a Kafka topic. A batch is an array of these. */
export interface ColorRecord {
  color: string;
  /** The record's sequence number, such as `1.5`. */
  number: string;
  tags: string[];
  /** Milliseconds since 1970. */
  time: number | null;
  /** The payload, if it is UTF-8. */
  text?: string;
  /** The payload, if it is not UTF-8 or fits into an input only in this encoding. */
  base64?: string;
  /** The size in bytes of a payload that is too large for an input. Read it from the log by its number. */
  omitted?: number;
  /** This and the following members are set only by a consumer of a topic. */
  topic?: string;
  partition?: number;
  /** The key, if it is UTF-8. A null key has neither this nor `key_base64`. */
  key?: string;
  key_base64?: string;
  /** In their order. A name may repeat. */
  headers?: RecordHeader[];
  /** Set if the value is null. `text` is then empty. */
  tombstone?: boolean;
}

/** A header of a Kafka record. A null value has neither `text` nor `base64`. */
export interface RecordHeader {
  name: string;
  text?: string;
  base64?: string;
}

function checkName(name: string, what: string): string {
  encodeText(name, `the name of a ${what}`);
  if (name === "") throw new TypeError(`the name of a ${what} must not be empty`);
  return name;
}

function toManifestLimit(limit: Limit, name: string, isKeyed: boolean): object {
  const invalid = (why: string) => new TypeError(`invalid limit of function '${name}': ${why}`);
  checkOptions(limit, ["concurrency", "rate", "period", "per"], `a limit of function '${name}'`);
  const { per } = limit;
  const amount = limit.concurrency ?? limit.rate;
  if ((limit.concurrency === undefined) === (limit.rate === undefined)) throw invalid("set either concurrency or rate");
  if (!Number.isSafeInteger(amount) || amount < 1) throw invalid(`expected a positive integer, not ${amount}`);
  if (per === "key" && !isKeyed) throw invalid("the function has no keys, so use a JSON pointer such as '/customer'");
  if (per !== undefined && per !== "key" && !/^\/(?:[^~]|~[01])*$/.test(per)) {
    throw invalid(`per must be 'key' or a JSON pointer such as '/customer', not '${per}'`);
  }
  if (limit.rate === undefined && "period" in limit) throw invalid("only a rate has a period");
  if (limit.rate === undefined) return { concurrency: amount, per };
  const seconds = toSeconds(limit.period, `the period of a limit of function '${name}'`);
  if (seconds === 0) throw invalid("its period must be positive");
  return { rate: amount, seconds, per };
}

function define(name: string, isKeyed: boolean, run?: Code, options?: FunctionOptions<unknown>) {
  checkName(name, "function");
  checkOptions(options, ["limits", "parse"], `function '${name}'`);
  if (run === undefined) return { name };
  if (typeof run !== "function") throw new TypeError(`the code of function '${name}' must be its second argument`);
  const limits = (options?.limits ?? []).map((limit) => toManifestLimit(limit, name, isKeyed));
  return { name, implementation: { isKeyed, limits, parse: options?.parse, run } };
}

/** Defines a function. */
export function fn<I = void, O = void>(
  name: string,
  run: (ctx: MessageContext, input: I) => Promise<O> | O,
  options?: FunctionOptions<I>,
): Fn<I, O> & Definition;
/** Refers to a function whose code is elsewhere, perhaps in another language. */
export function fn<I = unknown, O = unknown>(name: string): Fn<I, O>;
export function fn(name: string, run?: Code, options?: FunctionOptions<unknown>): Fn<never, unknown> {
  return { ...define(name, false, run, options), key: null };
}

/** Defines a keyed function. */
export function keyed<I = void, O = void>(
  name: string,
  run: (ctx: KeyedContext & MessageContext, input: I) => Promise<O> | O,
  options?: FunctionOptions<I>,
): Keyed<I, O> & Definition;
/** Refers to a keyed function whose code is elsewhere. */
export function keyed<I = unknown, O = unknown>(name: string): Keyed<I, O>;
export function keyed(name: string, run?: Code, options?: FunctionOptions<unknown>): Keyed<never, unknown> {
  const target = (key: string) => {
    encodeText(key, `the key of function '${name}'`);
    return { name, key };
  };
  return { ...define(name, true, run, options), key: target };
}

/** Names a table. It needs no other declaration. */
export function table<T>(name: string): Table<T> {
  return { name: checkName(name, "table") };
}

export function toAddress(to: Recipient, kind: Delivery): Address {
  if (typeof to === "string") return (encodeText(to, "a call's id"), { id: to });
  if (typeof to?.key !== "string") throw new TypeError(`a ${kind} goes to a call's id, or to f.key(KEY)`);
  return { function: to.name, key: to.key };
}

/** Checks a signal or message from outside, and returns its value as JSON. */
export function encodeDelivery(kind: Delivery, to: Recipient, name: string, value: unknown): string {
  toAddress(to, kind);
  const bytes = new TextEncoder().encode(checkName(name, kind)).length;
  if (bytes > 256) throw new TypeError(`the name of a ${kind} may have at most 256 bytes`);
  return encode(value ?? null, `the value of ${kind} '${name}'`);
}

/** Returns a call's input as JSON. Refuses what only untyped code can pass as a target. */
export function encodeInput(target: Target<never, unknown>, input: unknown): string {
  if (typeof target?.name !== "string") throw new TypeError("the target of a call must come from fn() or keyed()");
  if (target.key !== null && typeof target.key !== "string") {
    throw new TypeError(`function '${target.name}' is keyed: choose a key with .key(KEY)`);
  }
  return encode(input ?? null, `the input of '${target.name}'`);
}
