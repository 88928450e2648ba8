// An in-memory worker for the tests of functions.

import { MESSAGE_OPTIONS, type MessageOptions, START_OPTIONS, type StartOptions, WorkerError } from "../client.js";
import type { CallArguments, CallId, ColorRecord, Definition, Recipient, Table, Target } from "../definitions.js";
import { type Delivery, encodeDelivery, encodeInput, toAddress } from "../definitions.js";
import { type Duration, toMilliseconds, toSeconds } from "../duration.js";
import { Failure } from "../errors.js";
import { type Returned, encode } from "../json.js";
import { checkOptions } from "../shared/options.js";
import type { Result } from "./journal.js";
import { findLarge } from "./limits.js";
import { type Call, Runtime } from "./runtime.js";
import { Scheduler } from "./scheduler.js";

export { StuckError } from "./journal.js";

export interface TestWorkerOptions {
  /** The functions under test and their callees. Define a callee anew to replace it with a stub. */
  functions: readonly Definition[];
  /** The virtual time at the start. The beginning of 2030 by default. */
  now?: Date | number | undefined;
  /** The real time after which a running attempt counts as hanging, and virtual time may pass. 5 seconds by default. */
  effectWait?: Duration | undefined;
  /** Throws a `StuckError` at a warning, too. */
  strict?: boolean | undefined;
}

/** `result` gives up after this many timers, since a recurring function never runs out of them. */
const MAX_TIMERS = 100_000;

/**
 * A worker in memory with a virtual clock. It replays each function from its beginning after every step, and its
 * methods throw a `StuckError` if a replay differs or a function has a bug. Each method returns once all calls wait.
 * It does not enforce limits on concurrency and rate.
 */
export class TestWorker {
  readonly #scheduler: Scheduler;
  readonly #runtime: Runtime;
  readonly #idempotent = new Map<string, Call>();

  constructor(options: TestWorkerOptions) {
    checkOptions(options, ["functions", "now", "effectWait", "strict"], "a TestWorker");
    const { functions, now = Date.UTC(2030, 0), effectWait = 5000 } = options;
    this.#scheduler = new Scheduler(Number(now), toMilliseconds(effectWait, "the option 'effectWait'"));
    this.#runtime = new Runtime(functions, this.#scheduler, options.strict === true);
  }

  /** The virtual time in milliseconds since 1970. */
  get now(): number {
    return this.#scheduler.clock.now;
  }

  /** Calls a function, and moves the clock as far as its result needs. */
  async call<I, O>(target: Target<I, O>, ...rest: CallArguments<NoInfer<I>, StartOptions>): Promise<Returned<O>> {
    return this.result(await this.send(target, ...rest));
  }

  /** Starts a function without moving the clock, and returns the call's id. */
  async send<I, O>(
    target: Target<I, O>,
    ...[input, options = {}]: CallArguments<NoInfer<I>, StartOptions>
  ): Promise<CallId<O>> {
    const copy: unknown = JSON.parse(encodeInput(target, input));
    checkOptions(options, START_OPTIONS, "a call");
    const { idempotencyKey, traceparent } = options;
    const after = toSeconds(options.after ?? 0, "the option 'after'");
    const request = { function: target.name, key: target.key, input: copy, after, traceparent };
    const mismatch = this.#runtime.findKeyMismatch(request);
    if (mismatch !== undefined) throw new WorkerError(mismatch, 400);
    const excess = findLarge(request.input, `the input of '${target.name}'`);
    if (excess !== undefined) throw new WorkerError(excess, 413);
    const identity = JSON.stringify([target.name, target.key, idempotencyKey]);
    const call = this.#idempotent.get(identity) ?? this.#runtime.start(request);
    if (idempotencyKey !== undefined) this.#idempotent.set(identity, call);
    await this.#scheduler.settle();
    return call.id;
  }

  /** Moves the clock until a call has ended. Returns its result, or throws its `Failure`. */
  async result<O = unknown>(id: CallId<O>): Promise<Returned<O>> {
    const call = this.#find(id);
    let timers = 0;
    while (timers < MAX_TIMERS && (await this.#scheduler.step(Infinity, () => call.result !== undefined))) timers++;
    if (call.result === undefined) {
      const waits = Array.from(call.open.values(), ({ request }) => {
        return "name" in request ? `${request.type} '${request.name}'` : `${request.type} ${id}-${request.op}`;
      }).join(", ");
      const name = call.request.function;
      throw new Error(`call ${id} of '${name}' cannot end: it waits for ${waits || "its key"}. Resolve or cancel that`);
    }
    if ("fail" in call.result) throw new Failure(call.result.fail.message, { kind: call.result.fail.kind });
    return structuredClone(call.result.done) as Returned<O>;
  }

  hasEnded(id: string): boolean {
    return this.#find(id).result !== undefined;
  }

  /** Moves the clock forward, and runs all that is due on the way. */
  async advance(duration: Duration): Promise<void> {
    const { clock } = this.#scheduler;
    const end = clock.now + Math.ceil(toMilliseconds(duration, "the time to advance"));
    while (await this.#scheduler.step(end, () => false));
    clock.now = Math.max(clock.now, end);
  }

  async cancel(id: string): Promise<void> {
    const call = this.#find(id);
    this.#scheduler.add(() => this.#runtime.cancel(call));
    await this.#scheduler.settle();
  }

  /** The ids of the promises that a call waits for, or of those that any call waits for. */
  promises(id?: string): string[] {
    const calls = id === undefined ? [...this.#runtime.calls.values()] : [this.#find(id)];
    return calls.flatMap((call) => call.waitsOf("promise").map(({ request }) => `${call.id}-${request.op}`));
  }

  async resolve(id: string, value?: unknown): Promise<void> {
    await this.#settle(id, { done: JSON.parse(encode(value ?? null, "the value of a promise")) });
  }

  async reject(id: string, message: string): Promise<void> {
    await this.#settle(id, { fail: { kind: "failed", message } });
  }

  /** Sends a signal, and returns the id of the call that got it. */
  async signal(to: Recipient, name: string, value?: unknown): Promise<CallId> {
    return this.#deliver("signal", to, name, value);
  }

  /** Sends a message, and returns the id of the call that got it. */
  async sendMessage(to: Recipient, name: string, value?: unknown, options?: MessageOptions): Promise<CallId> {
    checkOptions(options, MESSAGE_OPTIONS, "a message");
    return this.#deliver("message", to, name, value, options?.idempotencyKey);
  }

  async #deliver(kind: Delivery, to: Recipient, name: string, value: unknown, idempotencyKey?: string) {
    const copy: unknown = JSON.parse(encodeDelivery(kind, to, name, value));
    const excess = findLarge(copy, `the value of ${kind} '${name}'`);
    if (excess !== undefined) throw new WorkerError(excess, 413);
    if (typeof to === "string") this.#find(to);
    const call = this.#runtime.deliver(kind, { ...toAddress(to, kind), name, value: copy }, idempotencyKey);
    if (call instanceof WorkerError) throw call;
    await this.#scheduler.settle();
    return call.id;
  }

  async #settle(id: string, result: Result): Promise<void> {
    const waiting = this.promises();
    if (!waiting.includes(id)) {
      throw new Error(`no call waits for the promise '${id}'; the open ones are: ${waiting.join(", ") || "none"}`);
    }
    const [callId, op] = id.split("-") as [string, string];
    this.#runtime.answer(this.#find(callId), Number(op), result);
    await this.#scheduler.settle();
  }

  read<T>(table: Table<T>, key: string): T | null {
    return this.#runtime.store.read(table.name, key) as T | null;
  }

  write<T>(table: Table<T>, key: string, value: NoInfer<T>): void {
    this.#runtime.store.write(table.name, key, encode(value, `a value of table '${table.name}'`));
  }

  /** All entries of a table, in the order of their keys. */
  entries<T>(table: Table<T>): [key: string, value: T][] {
    return this.#runtime.store.scan(table.name, { limit: Infinity }).entries as [string, T][];
  }

  /** The records that functions have appended to a color, as a consumer would receive them. */
  records(color: string): ColorRecord[] {
    return this.#runtime.store.records(color);
  }

  #find(id: string): Call {
    const call = this.#runtime.calls.get(id);
    if (call === undefined) throw new Error(`there is no call '${id}': use an id that send() has returned`);
    return call;
  }
}
