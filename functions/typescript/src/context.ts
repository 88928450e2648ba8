// The API that a function sees. It checks and encodes arguments; `Execution` numbers the operations.

import type { CallArguments, CallId, Delivery, Recipient, Table, Target } from "./definitions.js";
import { encodeInput, toAddress } from "./definitions.js";
import { type Duration, toSeconds } from "./duration.js";
import { type Attempt, captureContext } from "./effect.js";
import type { Execution } from "./execution.js";
import { type IfConverted, type Recorded, type Returned, encode, encodeText } from "./json.js";
import { type Operation, Pending } from "./operation.js";
import { identityOf } from "./order.js";
import { checkOptions } from "./shared/options.js";

export interface CallOptions {
  /** Starts the callee only after this time. */
  after?: Duration | undefined;
}

/** How often, and how far apart, an effect is attempted. */
export interface RetryPolicy {
  /** The most attempts. Unlimited by default. */
  attempts?: number | undefined;
  /** The first pause. 100 ms by default. */
  first?: Duration | undefined;
  /** How many times longer each next pause is. 2 by default. */
  factor?: number | undefined;
  /** The longest pause. A minute by default. */
  longest?: Duration | undefined;
  /** How long an attempt may take. Ten minutes by default. */
  timeout?: Duration | undefined;
}

export interface RunOptions extends RetryPolicy {
  /** JSON that tells this effect from others of its name. A replay with another order makes the call stuck. */
  arguments?: unknown;
}

export interface ScanOptions {
  prefix?: string | undefined;
  /** Begins after this key. */
  after?: string | null | undefined;
  /** The most entries in a page, from 1 to 1,000. 100 by default. */
  limit?: number | undefined;
}

/** Entries in the order of their keys' UTF-8 bytes. */
export interface Page<T> {
  entries: [key: string, value: T][];
  /** The `after` of the next page, or null on the last one. */
  next: string | null;
}

/** A record to append. */
export type NewRecord = ({ text: string; base64?: never } | { base64: string; text?: never }) & {
  tags?: readonly string[];
};

/** A value that comes from outside, by `Client.resolve` or `POST /promises/ID`. */
export interface DurablePromise<T> extends Operation<T> {
  readonly id: string;
}

/** The name of the operation that won a race, and its value. */
export type Winner<T> = { [Name in keyof T]: { winner: Name; value: Awaited<T[Name]> } }[keyof T];

/** What a function can do. Every operation starts when it is made. A context must not be used inside an effect. */
export interface Context {
  /** The call's id. */
  readonly id: CallId;
  /** The call's key, or null if the function is not keyed. */
  readonly key: string | null;
  /** The W3C trace context to pass on in an effect's requests, if the call is traced. */
  readonly traceparent: string | undefined;

  /** The value of a key, or null. */
  read<T>(table: Table<T>, key: string): Operation<T | null>;
  write<T>(table: Table<T>, key: string, value: NoInfer<T>): Operation<void>;
  delete<T>(table: Table<T>, key: string): Operation<void>;
  /** One page of a table. */
  scan<T>(table: Table<T>, options?: ScanOptions): Operation<Page<T>>;
  /** All entries of a table, read page by page. */
  entries<T>(table: Table<T>, options?: ScanOptions): AsyncIterableIterator<[key: string, value: T]>;
  /** Makes later reads see everything that was written before now. */
  sync(): Operation<void>;

  /** Calls a function, and yields its result. */
  call<I, O>(target: Target<I, O>, ...rest: CallArguments<NoInfer<I>, CallOptions>): Operation<Returned<O>>;
  /** Starts a function, and yields the id of its call. */
  send<I, O>(target: Target<I, O>, ...rest: CallArguments<NoInfer<I>, CallOptions>): Operation<CallId<O>>;
  /** Cancels another call. */
  cancel(id: string): Operation<void>;
  /** Appends 1 to 1,000 records to a color of the log, exactly once and as one batch. */
  append(color: string, records: NewRecord | readonly NewRecord[]): Operation<void>;

  /**
   * Runs an external effect, and records its result. An exception causes another attempt unless it is a `Failure`.
   * An effect may run more than once, so pass its idempotency key to the other side.
   */
  run<T>(
    name: string,
    effect: ((attempt: Attempt) => PromiseLike<T> | T) & ((attempt: Attempt) => IfConverted<T>),
    options?: RunOptions,
  ): Operation<Recorded<T>>;
  /** Runs an external effect, and records its result. It may run more than once, so pass on its idempotency key. */
  run<T>(name: string, effect: (attempt: Attempt) => PromiseLike<T> | T, options?: RunOptions): Operation<Returned<T>>;

  sleep(duration: Duration): Operation<void>;
  /** Sleeps until a date, or until a time in milliseconds since 1970. */
  sleepUntil(time: Date | number): Operation<void>;
  promise<T = unknown>(): DurablePromise<T>;
  /** Waits for this call's signal of that name. Its first value counts, before or after. A loop needs `receive`. */
  signal<T = unknown>(name: string): Operation<T>;
  /** Sends a signal. It fails if there is no such unfinished call, or if the signal has another value. */
  sendSignal(to: Recipient, name: string, value?: unknown): Operation<void>;
  /** Waits for the first operation to settle, and drops the others. Of those already settled, the first listed wins. */
  race<T extends readonly Operation<unknown>[]>(
    operations: T,
  ): Operation<{ winner: number; value: Awaited<T[number]> }>;
  race<T extends Record<string, Operation<unknown>>>(operations: T): Operation<Winner<T>>;

  /** The time of the latest answer in milliseconds since 1970. It is the same in a replay. */
  now(): number;
  /** A number in [0, 1) that is the same in a replay. It follows from the call's secret seed. */
  random(): number;
  /** A UUID made of such numbers. */
  uuid(): string;

  /** A context whose operations ignore the call's cancellation. Use it to undo changes. */
  shielded(): this;
}

/** The context of a keyed function. */
export interface KeyedContext extends Context {
  readonly key: string;
}

/** What a function receives. It is apart from {@link Context}, so that stubs of that need no more members. */
export interface MessageContext extends Context {
  /** Takes this call's oldest unread message of that name, or waits for one. The loser of a race takes none. */
  receive<T = unknown>(name: string): Operation<T>;
  /** Sends a message, exactly once. It fails if there is no such unfinished call, or if its queue is full. */
  sendMessage(to: Recipient, name: string, value?: unknown): Operation<void>;
}

const RUN_OPTIONS = ["attempts", "first", "factor", "longest", "timeout", "arguments"];
const SCAN_OPTIONS = ["prefix", "after", "limit"];
const MAX_PAGE = 1000;

function tableField(table: { name: string }): string {
  return `,"table":${encodeText(table?.name, "the name of a table from table()")}`;
}

function cellFields(table: { name: string }, key: string): string {
  return `${tableField(table)},"key":${encodeText(key, `a key of table '${table.name}'`)}`;
}

function callFields(target: Target<never, unknown>, input: unknown, options: CallOptions | undefined): string {
  const json = encodeInput(target, input);
  checkOptions(options, ["after"], "a call");
  let fields = `,"function":${JSON.stringify(target.name)}`;
  if (target.key !== null) fields += `,"key":${JSON.stringify(target.key)}`;
  fields += `,"input":${json}`;
  if (options?.after !== undefined) fields += `,"after":${toSeconds(options.after, "the option 'after'")}`;
  return fields;
}

function retryField(retry: RunOptions, name: string): string {
  checkOptions(retry, RUN_OPTIONS, `effect '${name}'`);
  const encoded: Record<string, number> = {};
  for (const [option, value] of Object.entries(retry) as [string, Duration | undefined][]) {
    const what = `the retry option '${option}' of effect '${name}'`;
    if (value === undefined || option === "arguments" || (option === "attempts" && value === Infinity)) continue;
    if (option === "first" || option === "longest" || option === "timeout") {
      encoded[option] = toSeconds(value, what);
      if (encoded.timeout === 0) throw new TypeError(`${what} must be positive, or every attempt would time out`);
    } else if (typeof value === "number" && value >= 1 && value < 2 ** 32 && (option === "factor" || value % 1 === 0)) {
      encoded[option] = value;
    } else {
      throw new TypeError(`${what} must be ${option === "factor" ? "a number" : "an integer"} from 1 to 2^32 - 1`);
    }
  }
  return `,"retry":${JSON.stringify(encoded)}`;
}

function checkRecord(record: NewRecord): NewRecord {
  if (typeof record === "object") checkOptions(record, ["text", "base64", "tags"], "a record to append");
  const { text, base64, tags = [] } = record ?? {};
  const hasPayload = text === undefined ? typeof base64 === "string" : typeof text === "string" && base64 === undefined;
  if (!hasPayload || !Array.isArray(tags) || tags.some((tag) => typeof tag !== "string")) {
    throw new TypeError("a record to append needs either the string 'text' or 'base64', and its tags must be strings");
  }
  if (base64 !== undefined && !(base64.length % 4 === 0 && /^[A-Za-z0-9+/]*={0,2}$/.test(base64))) {
    throw new TypeError("the member 'base64' of a record to append must be standard base64 with padding");
  }
  return text === undefined ? { base64: base64 as string, tags } : { text, tags };
}

/** @internal */
export class CallContext implements MessageContext {
  readonly id: string;
  readonly key: string | null;
  readonly traceparent: string | undefined;
  readonly #execution: Execution;
  readonly #isShielded: boolean;

  constructor(execution: Execution, isShielded: boolean) {
    this.id = execution.start.id;
    this.key = execution.start.key ?? null;
    this.traceparent = execution.start.traceparent ?? undefined;
    this.#execution = execution;
    this.#isShielded = isShielded;
  }

  read<T>(table: Table<T>, key: string): Operation<T | null> {
    return this.#execution.submit("read", cellFields(table, key));
  }

  write<T>(table: Table<T>, key: string, value: T): Operation<void> {
    const fields = `${cellFields(table, key)},"value":${encode(value, `a value of table '${table.name}'`)}`;
    return this.#execution.submit("write", fields);
  }

  delete<T>(table: Table<T>, key: string): Operation<void> {
    return this.#execution.submit("delete", cellFields(table, key));
  }

  scan<T>(table: Table<T>, options: ScanOptions = {}): Operation<Page<T>> {
    checkOptions(options, SCAN_OPTIONS, "a scan");
    const { prefix, after, limit } = options;
    let fields = tableField(table);
    if (prefix !== undefined) fields += `,"prefix":${encodeText(prefix, "the prefix of a scan")}`;
    if (after != null) fields += `,"after":${encodeText(after, "the option 'after' of a scan")}`;
    if (limit !== undefined) {
      if (!Number.isInteger(limit) || limit < 1 || limit > MAX_PAGE) {
        const message = `a scan's limit must be from 1 to ${MAX_PAGE}, not ${limit}: ctx.entries() reads all pages`;
        if (Number.isInteger(limit) && limit > MAX_PAGE) return this.#execution.refuse(message);
        throw new TypeError(message);
      }
      fields += `,"limit":${limit}`;
    }
    return this.#execution.submit("scan", fields);
  }

  async *entries<T>(table: Table<T>, options: ScanOptions = {}): AsyncIterableIterator<[string, T]> {
    checkOptions(options, SCAN_OPTIONS, "a scan");
    let { after } = options;
    do {
      const page = await this.scan(table, { ...options, after });
      yield* page.entries;
      after = page.next;
    } while (after != null);
  }

  sync(): Operation<void> {
    return this.#execution.submit("sync", "");
  }

  call<I, O>(target: Target<I, O>, ...[input, options]: CallArguments<I, CallOptions>): Operation<Returned<O>> {
    return this.#execution.submit("call", callFields(target, input, options), this.#isShielded);
  }

  send<I, O>(target: Target<I, O>, ...[input, options]: CallArguments<I, CallOptions>): Operation<CallId<O>> {
    return this.#execution.submit("send", callFields(target, input, options));
  }

  cancel(id: string): Operation<void> {
    return this.#execution.submit("cancel", `,"id":${encodeText(id, "the id of the call to cancel")}`);
  }

  append(color: string, records: NewRecord | readonly NewRecord[]): Operation<void> {
    const list = encode([records].flat().map(checkRecord), "the records to append");
    return this.#execution.submit("append", `,"color":${encodeText(color, "a color")},"records":${list}`);
  }

  run(name: string, code: (attempt: Attempt) => unknown, options?: RunOptions): Operation<never> {
    let fields = `,"name":${encodeText(name, "the name of an effect")}`;
    if (typeof code !== "function") {
      throw new TypeError(`effect '${name}' must be a function, as in ctx.run("${name}", () => send())`);
    }
    if (options !== undefined) fields += retryField(options, name);
    const given = options?.arguments;
    const json = given === undefined ? undefined : encode(given, `the arguments of effect '${name}'`);
    const identity = identityOf(json ?? Function.prototype.toString.call(code));
    const isLimited = Number.isFinite(options?.attempts);
    const effect = { name, code, arguments: json, identity, isLimited, inContext: captureContext() };
    return this.#execution.submit("effect", fields, this.#isShielded, effect);
  }

  sleep(duration: Duration): Operation<void> {
    return this.#execution.submit("sleep", `,"seconds":${toSeconds(duration, "a sleep's length")}`, this.#isShielded);
  }

  sleepUntil(time: Date | number): Operation<void> {
    const milliseconds = time instanceof Date ? time.getTime() : time;
    const until = typeof milliseconds === "number" ? Math.max(Math.ceil(milliseconds), 0) : NaN;
    if (!Number.isSafeInteger(until)) {
      throw new TypeError(`cannot sleep until ${String(time)}: pass a valid Date, or milliseconds since 1970`);
    }
    return this.#execution.submit("sleep", `,"until":${until}`, this.#isShielded);
  }

  promise<T>(): DurablePromise<T> {
    const id = `${this.id}-${this.#execution.nextOp}`;
    return Object.assign(this.#execution.submit<T>("promise", "", this.#isShielded), { id });
  }

  signal<T>(name: string): Operation<T> {
    return this.#execution.submit("signal", this.#nameField("signal", name), this.#isShielded, undefined, name);
  }

  receive<T>(name: string): Operation<T> {
    return this.#execution.receive(this.#nameField("message", name), this.#isShielded);
  }

  sendSignal(to: Recipient, name: string, value?: unknown): Operation<void> {
    return this.#execution.submit("notify", this.#deliveryFields("signal", to, name, value));
  }

  sendMessage(to: Recipient, name: string, value?: unknown): Operation<void> {
    return this.#execution.submit("post", this.#deliveryFields("message", to, name, value));
  }

  #deliveryFields(kind: Delivery, to: Recipient, name: string, value: unknown): string {
    const fields = `${this.#nameField(kind, name)},${JSON.stringify(toAddress(to, kind)).slice(1, -1)}`;
    return `${fields},"value":${encode(value ?? null, `the value of ${kind} '${name}'`)}`;
  }

  #nameField(kind: Delivery, name: string): string {
    return `,"name":${encodeText(name, `the name of a ${kind}`)}`;
  }

  race(operations: readonly Operation<unknown>[] | Record<string, Operation<unknown>>): Operation<never> {
    const entrants = Array.isArray(operations) ? [...operations.entries()] : Object.entries(operations);
    if (entrants.length === 0) throw new TypeError("ctx.race() needs at least one operation");
    for (const [name, operation] of entrants) {
      if (operation instanceof Pending) continue;
      throw new TypeError(`'${name}' in ctx.race() is not an operation of ctx: use Promise.race() for async functions`);
    }
    this.#execution.mayAct();
    return Pending.race(this.#execution, entrants as [string | number, Pending<unknown>][]);
  }

  now(): number {
    return this.#execution.now;
  }

  random(): number {
    return this.#execution.random().fraction();
  }

  uuid(): string {
    return this.#execution.random().uuid();
  }

  shielded(): this {
    return new CallContext(this.#execution, true) as this;
  }
}
