// One run of a function from its beginning, in turns.
//
// The function acts only between `begin` or `deliver` and the following `endTurn`. Since each turn brings one answer,
// its operations follow from the input and the order of the answers, whatever combinators it uses.

import { Cancellation } from "./cancellation.js";
import { CallContext } from "./context.js";
import type { Implementation } from "./definitions.js";
import type { Effect } from "./effect.js";
import { Failure, asFailure, describeBug } from "./errors.js";
import { parseInput } from "./input.js";
import { encode } from "./json.js";
import { type Owner, Pending } from "./operation.js";
import { Order } from "./order.js";
import { type Answer, type AttemptOrder, type Start, ProtocolError, encodeMessage, findExcess } from "./protocol.js";
import { Random, fnv1a, hex32 } from "./random.js";
import { restoreResult } from "./recorded.js";
import { messageOf } from "./shared/causes.js";
import { defer } from "./turns.js";

const OUTSIDE_TURN =
  "the function acted outside its turn. Either an effect uses ctx or awaits an operation: move that out of ctx.run(). " +
  "Or the function awaits a promise that is not from ctx, such as fetch() or a timer: move that into ctx.run()";
const WAITS_FOR_NOTHING =
  "the function awaits a promise that is not from ctx, such as fetch() or a timer, or an operation that was dropped. " +
  "Move I/O into ctx.run(), and use ctx.sleep() to wait";

/** The operations that can be dropped, cancelled and shielded. */
export const WAITS = new Set(["sleep", "promise", "signal", "effect", "call"]);

/** In place of an operation's number, for a cancellation's error of which the worker needs no report. */
const ALREADY_OBSERVED = -1;

/** An operation without an answer. */
interface Open {
  operation: Pending<unknown>;
  effect: Effect | undefined;
  isShielded: boolean;
}

/** An effect of the current turn that could start without the worker's order. */
interface Candidate {
  order: AttemptOrder;
  lineIndex: number;
}

/** `error` is the exception behind the message, if there is one. */
type OnBug = (message: string, error?: unknown) => void;

export interface Turn {
  /** The messages to the worker. */
  text: string;
  hasEnded: boolean;
  /** The attempts that have to start now. */
  started: AttemptOrder[];
}

export function warnOfLostError(call: Pick<Start, "id" | "function">, message: string): void {
  // oxlint-disable-next-line no-console -- the only log that all runtimes have
  console.warn(`warning: call ${call.id} of '${call.function}' never awaited this error: ${message}`);
}

export class Execution implements Owner {
  readonly start: Start;
  readonly revision: number;
  readonly cancellation = new Cancellation();
  now: number;
  nextOp = 0;
  readonly #onBug: OnBug;
  readonly #onEffect: ((effect: Effect) => void) | undefined;
  readonly #open = new Map<number, Open>();
  #openEffects = 0;
  /** Operations that failed before anything awaited them, and errors that came after the function's end. */
  readonly #failed: [operation: Pending<unknown> | undefined, message: string][] = [];
  readonly #effectsByHash = new Map<number, number>();
  /** Exceptions of async helpers that the function has not awaited so far. */
  readonly #unhandled = new Set<{ error: unknown }>();
  #inputFingerprint: number | undefined;
  #order: Order | undefined;
  #random: Random | undefined;
  /** The fields of `end`, once the function has returned. */
  #result: string | undefined;
  /** Operations from this number on come from helpers that have outlived the function's last turn. */
  #lateFrom = Infinity;

  #isInTurn = false;
  #isEager = false;
  #lines: string[] = [];
  #candidates: Candidate[] = [];

  /** `onBug` makes the call stuck. It may be called at any time, and more than once. */
  constructor(start: Start, onBug: OnBug, onEffect?: (effect: Effect) => void) {
    this.#onEffect = onEffect;
    this.start = start;
    this.revision = start.revision ?? 0;
    this.now = start.now;
    this.#onBug = onBug;
  }

  get hasReturned(): boolean {
    return this.#result !== undefined;
  }

  get isInTurn(): boolean {
    return this.#isInTurn;
  }

  /** Begins the first turn. */
  begin(implementation: Implementation, inputError: string | undefined): void {
    this.#isInTurn = true;
    this.#isEager = this.start.eager === true;
    this.#run(implementation, inputError).then(
      (result) => {
        if (!this.mayAct()) return;
        this.cancellation.onAction(this.nextOp, false, this.#lines);
        this.#result = result;
      },
      (error: unknown) => this.#onBug(describeBug(error), error),
    );
  }

  async #run({ parse, run }: Implementation, inputError: string | undefined): Promise<string> {
    const name = this.start.function;
    let input: unknown = this.start.input ?? null;
    try {
      if (inputError === undefined && parse !== undefined) input = this.#parse(parse, input);
    } catch (error) {
      inputError = messageOf(error);
      // A failure would use up the records or ticks without anybody noticing.
      if (this.start.triggered === true) {
        this.#onBug(
          `the schedule or consumer does not fit the input of '${name}': ${inputError.replace(/\s+/g, " ")}. ` +
            "Correct it (a list of records needs --batch), or the function",
        );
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

  #parse(parse: (input: unknown) => unknown, input: unknown): unknown {
    const { value, fingerprint } = parseInput(parse, input, this.start.now, (unstablePath) => {
      return this.abandon(
        `the option 'parse' of '${this.start.function}' gives ${unstablePath} another value each time, so the input ` +
          "would change in a replay. Let the caller send it, or make it in the function with ctx.uuid() or ctx.now()",
      );
    });
    this.#inputFingerprint = fingerprint;
    return value;
  }

  /** Makes the call stuck, even if the function catches the exception. */
  abandon(message: string): never {
    this.#onBug(message);
    throw new Error(message);
  }

  /** Begins a later turn. */
  deliver({ op, now, done, fail, cancellation, eager, memo }: Answer): void {
    if (op >= this.nextOp) {
      throw new ProtocolError(`the function has not made operation ${op}, which was answered: has its code changed?`);
    }
    this.#isInTurn = true;
    this.#isEager = eager === true;
    this.now = now;
    const open = this.#close(op);
    this.#compare(op, open?.effect, memo);
    const bringsError = cancellation === true || (fail?.kind === "cancelled" && this.cancellation.hasArrived);
    this.cancellation.beginTurn(bringsError, open?.operation.followsCancellation === true);
    if (open === undefined) return;
    const { operation, effect } = open;
    if (!fail) return operation.settle({ value: effect ? this.#restore(op, effect.name, done) : done });

    if (effect !== undefined && this.hasReturned) {
      if (fail.kind !== "cancelled") this.#failed.push([undefined, `effect '${effect.name}': ${fail.message}`]);
      // A helper's own retry loop would keep the call from ending.
      if (op >= this.#lateFrom) return;
    } else if (fail.kind !== "cancelled" && !operation.isWatched) {
      this.#failed.push([operation, fail.message]);
    }
    const cancelledOp = cancellation ? op : ALREADY_OBSERVED;
    operation.settle({ kind: fail.kind, message: fail.message, cancelledOp: bringsError ? cancelledOp : undefined });
  }

  #compare(op: number, effect: Effect | undefined, memo: string | undefined): void {
    const why = effect && memo && this.#order?.compare(op, effect, memo);
    if (why) this.abandon(why);
  }

  #restore(op: number, name: string, recorded: unknown): unknown {
    return restoreResult(recorded, (what) => {
      return this.abandon(
        `the function uses ${what} from effect '${name}', which could not be recorded. Return plain data from the ` +
          "effect. It has taken place, so supply its result with " +
          `\`flexlog-functions retry ${this.start.id} --from ${op} --answer JSON\``,
      );
    });
  }

  /** An async helper has failed. That is a bug unless the function awaits it later: call the result then. */
  onUnhandledRejection(error: unknown): () => void {
    const rejection = { error };
    if (asFailure(error) === undefined) this.#unhandled.add(rejection);
    return () => void this.#unhandled.delete(rejection);
  }

  /** Ends the turn, once the function can make no more progress. */
  endTurn(): Turn {
    this.#isInTurn = false;
    const lines = this.#lines;
    const started = [];
    for (const { order, lineIndex } of this.#candidates) {
      if (!this.#open.has(order.op)) continue;
      lines[lineIndex] = `${lines[lineIndex]?.slice(0, -"}}\n".length)},"started":true}}\n`;
      started.push(order);
    }
    this.#lines = [];
    this.#candidates = [];

    if (this.hasReturned) this.#lateFrom = Math.min(this.#lateFrom, this.nextOp);
    const hasEnded = this.hasReturned && this.#openEffects === 0;
    if (hasEnded || this.#open.size === 0) {
      for (const { error } of this.#unhandled) this.#onBug(describeBug(error), error);
      if (!hasEnded) this.#onBug(WAITS_FOR_NOTHING);
    }
    if (hasEnded) {
      this.#warnOfLostErrors();
      lines.push(`{"end":{${this.#result}}}\n`);
    } else {
      lines.push(this.hasReturned && this.revision >= 1 ? '{"idle":{"returned":true}}\n' : '{"idle":{}}\n');
    }
    return { text: lines.join(""), hasEnded, started };
  }

  #warnOfLostErrors(): void {
    for (const [operation, message] of this.#failed) if (!operation?.isWatched) warnOfLostError(this.start, message);
  }

  /** The open effects whose attempts the worker counts. */
  limitedEffects(): number[] {
    return [...this.#open].filter(([, { effect }]) => effect?.isLimited).map(([op]) => op);
  }

  /** The effect to run, or the reason why this attempt must not take place. */
  effect({ op, name, number, memo }: AttemptOrder): Effect | string {
    const open = this.#open.get(op);
    if (op >= this.nextOp || (open !== undefined && open.effect === undefined)) {
      throw new ProtocolError(`operation ${op} of the function is not an effect: has its code changed?`);
    }
    const effect = open?.effect;
    if (effect !== undefined && name !== undefined && effect.name !== name) {
      throw new ProtocolError(
        `operation ${op} was the effect '${name}', and is now '${effect.name}': restore the code`,
      );
    }
    this.#compare(op, effect, memo);
    if (effect === undefined) return "the function no longer waits for this effect";
    if (op >= this.#lateFrom && !open?.isShielded) return "it was not begun, because the function had ended";
    // A newer worker stops the retries itself.
    if (this.revision < 1 && this.hasReturned && number > 1)
      return "it was not retried, because the function had ended";
    return effect;
  }

  mayAct(): boolean {
    if (!this.#isInTurn) this.#onBug(OUTSIDE_TURN);
    return this.#isInTurn;
  }

  /** Makes an operation. Each of `fields` begins with a comma. */
  submit<T>(kind: string, fields: string, isShielded = false, effect?: Effect): Pending<T> {
    // An exception could come up in a timer's callback and end the process, so the operation just never settles.
    if (!this.mayAct()) return new Pending(this);
    const excess = findExcess(fields, `the operation '${kind}'`);
    if (excess !== undefined) return this.refuse(excess);
    const isWait = WAITS.has(kind);
    const isUnaware = isWait && !isShielded && this.revision >= 1 && this.cancellation.refusesWaits;
    const op = this.nextOp++;
    this.cancellation.onAction(op, isWait && !isShielded, this.#lines);
    const operation = new Pending<T>(this, isWait ? () => this.#drop(op) : undefined);
    operation.followsCancellation = this.cancellation.isKnown;
    this.#open.set(op, { operation, effect, isShielded });
    if (isUnaware) this.#lines.push('{"unaware":{}}\n');
    if (isShielded) fields += ',"shield":true';
    if (effect !== undefined) {
      this.#addEffect(op, effect, isUnaware);
      fields += this.#argumentsField(effect) + this.#memoField(op, effect);
    }
    this.#lines.push(`{"${kind}":{"op":${op}${fields}}}\n`);
    return operation;
  }

  /** An operation that fails without reaching the worker. */
  refuse<T>(message: string): Pending<T> {
    const refused = new Pending<T>(this);
    refused.settle({ kind: "failed", message });
    this.#failed.push([refused, message]);
    return refused;
  }

  /** A closure's variables are invisible, but the parsed input is among what it may use. */
  #argumentsField(effect: Effect): string {
    let fingerprint = this.#inputFingerprint;
    if (effect.arguments !== undefined) fingerprint = fnv1a(`${fingerprint} ${effect.arguments}`) || 1;
    if (this.start.comparesSource) fingerprint = fnv1a(`${fingerprint} ${effect.code}`);
    return fingerprint && this.revision >= 1 ? `,"arguments":${fingerprint}` : "";
  }

  #memoField(op: number, effect: Effect): string {
    // The test worker compares whole runs itself.
    if (this.revision < 1 || this.start.comparesSource) return "";
    const why = (this.#order ??= new Order(this.start.function)).add(op, effect);
    if (why !== undefined) this.#onBug(why);
    return `,"memo":"${effect.memo}"`;
  }

  #addEffect(op: number, effect: Effect, isUnaware: boolean): void {
    this.#onEffect?.(effect);
    this.#openEffects++;
    const hash = fnv1a(effect.name);
    const count = this.#effectsByHash.get(hash) ?? 0;
    this.#effectsByHash.set(hash, count + 1);
    if (!this.#isEager || isUnaware || effect.isLimited || op >= this.#lateFrom) return;
    const order = { op, name: effect.name, number: 1, once: `${this.start.id}-${hex32(hash)}-${count}` };
    this.#candidates.push({ order, lineIndex: this.#lines.length });
  }

  #close(op: number): Open | undefined {
    const open = this.#open.get(op);
    this.#open.delete(op);
    if (open?.effect !== undefined) this.#openEffects--;
    return open;
  }

  #drop(op: number): boolean {
    const running = this.#close(op)?.effect?.running;
    // Its listeners belong to the effect, so they run outside the turn.
    if (running !== undefined) defer(() => running.abort());
    this.#lines.push(`{"drop":{"op":${op}}}\n`);
    return true;
  }

  onAwait(): boolean {
    this.cancellation.onAction(this.nextOp, false, this.#lines);
    return this.cancellation.isKnown;
  }

  throwCancellation(op: number, reject: () => void): void {
    this.cancellation.throwError(op, reject, this.#lines);
  }

  random(): Random {
    this.mayAct();
    return (this.#random ??= new Random(this.start.id));
  }
}
