// One run of a function from its beginning, in turns.
//
// The function acts only between `begin` or `deliver` and the following `endTurn`. Since each turn brings one answer,
// its operations follow from the input and the order of the answers, whatever combinators it uses.

import { Cancellation } from "./cancellation.js";
import { CallContext } from "./context.js";
import type { Implementation } from "./definitions.js";
import type { Effect } from "./effect.js";
import { Failure, asFailure, describeBug, describeError } from "./errors.js";
import { parseInput } from "./input.js";
import { encode } from "./json.js";
import { type Owner, Pending, watchRaces } from "./operation.js";
import { Order } from "./order.js";
import type { Answer, AttemptOrder, Start } from "./protocol.js";
import { ProtocolError, encodeMessage, findExcess, splitMemo } from "./protocol.js";
import { Random, fnv1a, hex32 } from "./random.js";
import { restoreResult } from "./recorded.js";
import { messageOf } from "./shared/causes.js";
import { defer } from "./turns.js";
import { logWarning } from "./warnings.js";

const OUTSIDE_TURN =
  "the function acted outside its turn. Either an effect uses ctx or awaits an operation: move that out of ctx.run()." +
  " Or the function awaits a promise that is not from ctx, such as fetch() or a timer: move that into ctx.run()";
const WAITS_FOR_NOTHING =
  "the function awaits a promise that is not from ctx, such as fetch() or a timer, or an operation that was dropped. " +
  "Move I/O into ctx.run(), and use ctx.sleep() to wait";

/** The operations that can be dropped, cancelled and shielded. */
export const WAITS = new Set(["sleep", "promise", "signal", "receive", "effect", "call"]);
/** The operations whose failure means that something was not stored or sent. */
const CHANGES = new Set(["write", "delete", "send", "append", "notify", "post"]);

/** In place of an operation's number, for a cancellation's error of which the worker needs no report. */
const ALREADY_OBSERVED = -1;

/** The functions of effects that have followed another of their name. */
const usedCode = new WeakSet<object>();

/** An operation without an answer. */
interface Open {
  kind: string;
  operation: Pending<unknown>;
  effect: Effect | undefined;
  /** The name of the signal that it waits for. */
  signal: string | undefined;
  isShielded: boolean;
  /** How many waits had ended when it was made. */
  waitsBefore: number;
  /** Whether it goes on as usual after the function's end. */
  isKept: boolean;
}

export interface Listener {
  /** Makes the call stuck, at any time and more than once. `crash` is set if the function's own code is at fault. */
  onBug(message: string, crash?: { error: unknown }): void;
  onWarning(message: string): void;
  onEffect: ((effect: Effect) => void) | undefined;
}

export class Execution implements Owner {
  readonly start: Start;
  readonly cancellation = new Cancellation();
  now: number;
  nextOp = 0;
  /** The defaults of the input, until the journal has them. */
  defaults: string | undefined;
  /** A hash of the operations until then. */
  trace = 0;
  readonly #listener: Listener;
  readonly #warnings = new Set<string>();
  readonly #open = new Map<number, Open>();
  /** Operations that failed before anything awaited them, and errors that came after the function's end. */
  readonly #failed: [operation: Pending<unknown> | undefined, message: string][] = [];
  /** The changes that have failed, and those of their errors that an async helper has not caught. */
  readonly #refused: { kind: string; operation: Pending<unknown>; message: string }[] = [];
  readonly #uncaught = new Set<Failure>();
  readonly #effectsByHash = new Map<number, number>();
  /** Exceptions of async helpers that the function has not awaited so far. */
  readonly #unhandled = new Set<{ error: unknown }>();
  readonly #order = new Order();
  readonly #receivedSignals = new Set<string>();
  /** The waits that got a message before anything awaited them. */
  readonly #unawaitedMessages = new Map<number, Pending<unknown>>();
  #keptDefaults: string | undefined;
  #endedWaits = 0;
  #random: Random | undefined;
  /** The fields of `end`, once the function has returned. */
  #result: string | undefined;
  /** Operations from this number on come from helpers that have outlived the function's last turn. */
  #lateFrom = Infinity;

  isInTurn = false;
  #isEager = false;
  #isKeptTurn = false;
  #lines: string[] = [];
  /** The effects of this turn that could start without the worker's order. */
  #candidates: { order: AttemptOrder; lineIndex: number }[] = [];

  constructor(start: Start, listener: Listener) {
    this.#listener = listener;
    this.start = start;
    this.now = start.now;
    watchRaces();
  }

  get #hasSucceeded(): boolean {
    return this.#result?.startsWith('"done"') === true;
  }

  get #hasReturned(): boolean {
    return this.#result !== undefined;
  }

  /** Begins the first turn. */
  begin(implementation: Implementation, inputError: string | undefined, keptDefaults: string | undefined): void {
    this.#keptDefaults = keptDefaults;
    this.isInTurn = true;
    this.#isEager = this.start.eager === true;
    this.#run(implementation, inputError).then(
      (result) => {
        if (!this.mayAct()) return;
        this.cancellation.onAction(this.nextOp, false, this.#lines);
        this.#result = result;
      },
      (error: unknown) => this.#listener.onBug(describeBug(error), { error }),
    );
  }

  async #run({ parse, run }: Implementation, inputError: string | undefined): Promise<string> {
    const name = this.start.function;
    let input: unknown = this.start.input ?? null;
    this.#order.receive(input);
    try {
      if (inputError === undefined && parse !== undefined) {
        ({ value: input, defaults: this.defaults } = parseInput(parse, this, this.#keptDefaults));
      }
    } catch (error) {
      inputError = messageOf(error);
      const why = inputError.replace(/\s+/g, " ");
      if (this.start.isReplay) this.abandon(`'parse' refuses an input that it has accepted: ${why}. Relax that check`);
      // A failure would use up the records or ticks without anybody noticing.
      if (this.start.triggered === true) {
        const advice = "Correct it (a list of records needs --batch), or the function";
        this.#listener.onBug(`the schedule or consumer does not fit '${name}': ${why}. ${advice}`, { error });
      }
    }
    try {
      if (inputError !== undefined) throw new Failure(`invalid input for '${name}': ${inputError}`);
      const result = await run(new CallContext(this, false) as never, input as never);
      const json = encode(result ?? null, `the result of '${name}'`);
      const excess = findExcess(json, `the result of '${name}'`);
      if (excess !== undefined) throw new Failure(excess);
      return `"done":${json}`;
    } catch (error) {
      const failure = asFailure(error);
      if (failure === undefined) throw error;
      return `"fail":{"kind":${JSON.stringify(failure.kind)},"message":${encodeMessage(String(failure.message))}}`;
    }
  }

  /** Reports what may be a mistake. The call goes on. */
  warn(message: string, isPerCall = false): void {
    if (this.#warnings.has(message)) return;
    this.#warnings.add(message);
    logWarning(this.start, message, isPerCall);
    this.#listener.onWarning(message);
  }

  /** Makes the call stuck, even if the function catches the exception. */
  abandon(message: string): never {
    this.#listener.onBug(message);
    throw new Error(message);
  }

  /** Begins a later turn. */
  deliver({ op, now, done, fail, cancellation, eager, memo, note }: Answer): void {
    if (op >= this.nextOp) {
      throw new ProtocolError(`the function has not made operation ${op}, which was answered: has its code changed?`);
    }
    this.isInTurn = true;
    this.#isEager = eager === true;
    this.now = now;
    const open = this.#open.get(op);
    this.#open.delete(op);
    this.#isKeptTurn = open?.isKept === true;
    if (this.#compare(op, open?.effect, memo)) this.defaults = undefined;
    const bringsError = cancellation === true || (fail?.kind === "cancelled" && this.cancellation.hasArrived);
    this.cancellation.beginTurn(bringsError, open?.operation.followsCancellation === true);
    if (open === undefined) return;
    const { operation, effect, signal } = open;
    if (signal !== undefined && !fail) this.#receivedSignals.add(signal);
    if (operation.renew !== undefined && !fail && !operation.isWatched) this.#unawaitedMessages.set(op, operation);
    if (operation.isWait) this.#endedWaits++;
    if (effect !== undefined && memo) this.#order.onResult(effect, splitMemo(memo)[0]);
    if (!fail) {
      // The call waits only to learn that the change was made. A helper must not keep it from ending.
      if (this.#hasReturned && CHANGES.has(open.kind) && !this.#hasOpenEffect()) return;
      const value = effect ? this.#restore(op, effect, done, note) : done;
      this.#order.receive(value);
      return operation.settle({ value });
    }

    if (CHANGES.has(open.kind)) this.#refused.push({ kind: open.kind, operation, message: fail.message });
    if (effect !== undefined && this.#hasReturned) {
      if (fail.kind !== "cancelled") this.#failed.push([undefined, `effect '${effect.name}': ${fail.message}`]);
      // A helper's own retry loop would keep the call from ending.
      if (op >= this.#lateFrom && !open.isKept) return;
    } else if (fail.kind !== "cancelled" && !operation.isWatched) {
      this.#failed.push([operation, fail.message]);
    }
    const cancelledOp = cancellation ? op : ALREADY_OBSERVED;
    operation.settle({ kind: fail.kind, message: fail.message, cancelledOp: bringsError ? cancelledOp : undefined });
  }

  #hasOpenEffect(): boolean {
    return this.#open.values().some((open) => open.effect);
  }

  /** Checks the memo of an effect's first run. Returns whether it has defaults. */
  #compare(op: number, effect: Effect | undefined, memo: string | undefined): boolean {
    if (effect === undefined || !memo) return false;
    const [identity, defaults] = splitMemo(memo);
    if (this.#order.isSwapped(op, effect, identity)) this.#onSwap(effect);
    if (defaults !== undefined && defaults !== this.#keptDefaults && defaults !== this.defaults) {
      this.warn(`effect '${effect.name}' has begun with other defaults of the input: let the caller send them`);
    }
    return defaults !== undefined;
  }

  #onSwap({ name, isReused, arguments: given }: Effect): void {
    const why = `its effects '${name}' are in another order in a replay, and may get each other's results`;
    this[isReused || given ? "abandon" : "warn"](`${why}: sort what the function loops over, or choose in an effect`);
  }

  #restore(op: number, { name }: Effect, recorded: unknown, note: Answer["note"]): unknown {
    return restoreResult(recorded, note, (what) => {
      const why = `the function uses ${what} from effect '${name}', which could not be recorded. Return plain data`;
      const command = `flexlog-functions retry ${this.start.id} --from ${op} --answer JSON`;
      return this.abandon(`${why}. The effect has taken place, so supply its result with \`${command}\``);
    });
  }

  /** An async helper has failed. That is reported unless the function awaits it later: call the result then. */
  onUnhandledRejection(error: unknown): () => void {
    const rejection = { error };
    const failure = asFailure(error);
    if (failure !== undefined) {
      if (this.#refused.length > 0) this.#uncaught.add(failure);
      return () => void this.#uncaught.delete(failure);
    }
    this.#unhandled.add(rejection);
    return () => void this.#unhandled.delete(rejection);
  }

  /** Ends the turn, once the function can make no more progress. The attempts in `started` have to start now. */
  endTurn(): { text: string; hasEnded: boolean; started: AttemptOrder[] } {
    this.isInTurn = false;
    const lines = this.#lines;
    const started = [];
    for (const { order, lineIndex } of this.#candidates) {
      if (!this.#open.has(order.op)) continue;
      lines[lineIndex] = `${lines[lineIndex]?.slice(0, -"}}\n".length)},"started":true}}\n`;
      started.push(order);
    }
    this.#lines = [];
    this.#candidates = [];

    if (this.#hasReturned && this.#lateFrom === Infinity) this.#onReturn();
    if (!this.#hasReturned && this.#open.size === 0) {
      for (const crash of this.#unhandled) this.#listener.onBug(describeBug(crash.error), crash);
      this.#listener.onBug(WAITS_FOR_NOTHING);
    }
    const outlasting = this.#hasReturned ? [...this.#open.values()].filter((open) => open.effect) : undefined;
    const hasEnded = outlasting?.length === 0 && !this.#awaitsChange();
    if (hasEnded) {
      if (this.#hasSucceeded) this.#reportLostChange();
      for (const { error } of this.#unhandled) this.#failed.push([undefined, describeError(error)]);
      for (const [operation, message] of this.#failed) {
        if (!operation?.isWatched) this.warn(`it never awaited this error: ${message}`, true);
      }
      // The worker gives these messages to another call, or reports them.
      for (const [op, { isWatched }] of this.#unawaitedMessages) if (!isWatched) lines.push(`{"drop":{"op":${op}}}\n`);
      lines.push(`{"end":{${this.#result}}}\n`);
    } else {
      const stopsRetries = outlasting?.every((open) => !open.isKept);
      lines.push(stopsRetries ? '{"idle":{"returned":true}}\n' : '{"idle":{}}\n');
    }
    return { text: lines.join(""), hasEnded, started };
  }

  /** A call must not succeed before it knows that none of its changes was refused. */
  #awaitsChange(): boolean {
    return this.#hasSucceeded && this.#open.values().some(({ kind }) => CHANGES.has(kind));
  }

  #reportLostChange(): void {
    const uncaught = new Set([...this.#uncaught].map(({ message }) => message));
    const lost = this.#refused.find(({ operation, message }) => !operation.isHandled || uncaught.has(message));
    if (lost === undefined) return;
    const advice = "Correct the operation, or await it and handle its Failure";
    this.#listener.onBug(
      `the function never awaited its '${lost.kind}', which was refused: ${lost.message}. ${advice}`,
    );
  }

  /**
   * A successful function keeps what it has started and left alone. A helper that nobody awaits looks like one that has
   * lost a race, so its operation is kept only if no wait has ended that could have won.
   */
  #onReturn(): void {
    this.#lateFrom = this.nextOp;
    if (!this.#hasSucceeded) return;
    for (const open of this.#open.values()) {
      open.isKept = !open.operation.isAwaited || open.waitsBefore === this.#endedWaits;
    }
  }

  mayRetry(op: number): boolean {
    return !this.#hasReturned || this.#open.get(op)?.isKept === true;
  }

  /** The effect to run, or the reason why this attempt must not take place. */
  effect({ op, name, number, memo }: AttemptOrder): Effect | string {
    const open = this.#open.get(op);
    if (op >= this.nextOp || (open !== undefined && open.effect === undefined)) {
      throw new ProtocolError(`operation ${op} of the function is not an effect: has its code changed?`);
    }
    const effect = open?.effect;
    if (effect !== undefined && name !== undefined && effect.name !== name) {
      throw new ProtocolError(`operation ${op} was the effect '${name}', and is now '${effect.name}': restore it`);
    }
    this.#compare(op, effect, memo);
    if (effect === undefined) return "the function no longer waits for this effect";
    if (this.#order.isRepeat(effect)) this.#onSwap(effect);
    if (this.mayRetry(op)) return effect;
    if (op >= this.#lateFrom && !open?.isShielded) return "it was not begun, because the function had ended";
    return number > 1 ? "it was not retried, because the function had ended" : effect;
  }

  mayAct(): boolean {
    if (!this.isInTurn) this.#listener.onBug(OUTSIDE_TURN);
    return this.isInTurn;
  }

  /** Makes an operation. Each of `fields` begins with a comma. */
  submit<T>(kind: string, fields: string, isShielded = false, effect?: Effect, signal?: string): Pending<T> {
    // An exception could come up in a timer's callback and end the process, so the operation just never settles.
    if (!this.mayAct()) return new Pending(this);
    const excess = findExcess(fields, `the operation '${kind}'`);
    if (excess !== undefined) {
      const operation = this.refuse<T>(excess);
      if (CHANGES.has(kind) || kind === "call") this.#refused.push({ kind, operation, message: excess });
      return operation;
    }
    if (CHANGES.has(kind) || kind === "call" || effect?.arguments !== undefined) {
      const mistaken = this.#order.findMistaken(effect?.arguments ?? `{${fields.slice(1)}}`);
      if (mistaken !== undefined && mistaken.name !== effect?.name) this.#onSwap(mistaken);
    }
    if (signal !== undefined && this.#receivedSignals.has(signal)) {
      // The worker's own text, so that the call's page shows it once.
      const advice = "to take each value once, use `receive`, and send messages";
      this.warn(`it waits again for the signal '${signal}', and gets the same value: ${advice}`);
    }
    const isWait = WAITS.has(kind);
    const isUnaware = isWait && !isShielded && this.cancellation.refusesWaits;
    const op = this.nextOp++;
    this.cancellation.onAction(op, isWait && !isShielded, this.#lines);
    const operation = new Pending<T>(this, isWait ? () => this.#drop(op) : undefined);
    operation.followsCancellation = this.cancellation.isKnown;
    const waitsBefore = this.#endedWaits;
    this.#open.set(op, { kind, operation, effect, signal, isShielded, waitsBefore, isKept: this.#isKeptTurn });
    if (this.defaults !== undefined) this.trace = fnv1a(`${this.trace} ${kind}${fields}`);
    if (isUnaware) this.#lines.push('{"unaware":{}}\n');
    if (isShielded) fields += ',"shield":true';
    if (effect !== undefined) fields += this.#addEffect(op, effect, isUnaware);
    this.#lines.push(`{"${kind}":{"op":${op}${fields}}}\n`);
    return operation;
  }

  receive<T>(fields: string, isShielded: boolean): Pending<T> {
    const submit = () => this.submit<T>("receive", fields, isShielded);
    const operation = submit();
    if (this.start.salt !== undefined) operation.renew = submit;
    return operation;
  }

  /** An operation that fails without reaching the worker. */
  refuse<T>(message: string): Pending<T> {
    const refused = new Pending<T>(this);
    refused.settle({ kind: "failed", message });
    this.#failed.push([refused, message]);
    return refused;
  }

  /** Returns the operation's further fields. */
  #addEffect(op: number, effect: Effect, isUnaware: boolean): string {
    const { name } = effect;
    this.#listener.onEffect?.(effect);
    const hash = fnv1a(name) ^ (this.start.salt ?? 0);
    const count = this.#effectsByHash.get(hash) ?? 0;
    this.#effectsByHash.set(hash, count + 1);
    effect.isReused = usedCode.has(effect.code);
    if (count > 0) usedCode.add(effect.code);
    if (this.#isEager && !isUnaware && !effect.isLimited && this.mayRetry(op) && !this.#order.isRepeat(effect)) {
      const order = { op, name, number: 1, once: `${this.start.id}-${hex32(hash)}-${count}` };
      this.#candidates.push({ order, lineIndex: this.#lines.length });
    }
    if (!this.#order.add(op, effect) && effect.arguments === undefined) {
      const advice = "pass what tells them apart to ctx.run(), as in { arguments: customer }";
      this.warn(`its effects '${name}' have the same code, and swap results if their order varies: ${advice}`);
    }
    const memo = `,"memo":${JSON.stringify(effect.identity + (this.defaults ?? ""))}`;
    if (effect.arguments === undefined) return memo;
    // Stored calls depend on this text.
    return `,"arguments":${fnv1a(`undefined ${effect.arguments}`) || 1}${memo}`;
  }

  #drop(op: number): boolean {
    const running = this.#open.get(op)?.effect?.running;
    this.#open.delete(op);
    // Its listeners belong to the effect, so they run outside the turn.
    if (running !== undefined) defer(() => running.abort());
    this.#lines.push(`{"drop":{"op":${op}}}\n`);
    return true;
  }

  onAwait(isEndedWait: boolean): boolean {
    if (isEndedWait) this.#endedWaits++;
    this.cancellation.onAction(this.nextOp, false, this.#lines);
    return this.cancellation.isKnown;
  }

  throwCancellation(op: number, reject: () => void): void {
    this.cancellation.throwError(op, reject, this.#lines);
  }

  random(): Random {
    this.mayAct();
    const { id, salt, seed = id } = this.start;
    return (this.#random ??= new Random(salt === undefined ? id : seed));
  }
}
