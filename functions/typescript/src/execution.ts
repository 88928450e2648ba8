// One run of a function from its beginning, in turns.
//
// The function acts only between `begin` or `deliver` and the following `endTurn`. Since each turn brings one answer,
// its operations follow from the input and the order of the answers, whatever combinators it uses.

import { CallContext } from "./context.js";
import type { Implementation } from "./definitions.js";
import type { Effect } from "./effect.js";
import { Failure, asFailure, describeBug } from "./errors.js";
import { encode } from "./json.js";
import { type Owner, Pending } from "./operation.js";
import { type Answer, type AttemptOrder, type Start, ProtocolError, encodeMessage, findExcess } from "./protocol.js";
import { Random, fnv1a, hex32 } from "./random.js";
import { messageOf } from "./shared/causes.js";

const OUTSIDE_TURN =
  "the function acted outside its turn. Either an effect uses ctx or awaits an operation: move that out of ctx.run(). " +
  "Or the function awaits a promise that is not from ctx, such as fetch() or a timer: move that into ctx.run()";
const WAITS_FOR_NOTHING =
  "the function awaits a promise that is not from ctx, such as fetch() or a timer, or an operation that was dropped. " +
  "Move I/O into ctx.run(), and use ctx.sleep() to wait";

const DROPPABLE = new Set(["sleep", "promise", "effect", "call"]);

/** An operation without an answer. */
interface Open {
  operation: Pending<unknown>;
  effect: Effect | undefined;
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
  now: number;
  nextOp = 0;
  readonly #onBug: OnBug;
  readonly #open = new Map<number, Open>();
  #openEffects = 0;
  /** Operations that failed before anything awaited them. */
  readonly #failed: [operation: Pending<unknown>, message: string][] = [];
  readonly #effectsByHash = new Map<number, number>();
  /** Operations below this number were made before the function last observed a cancellation. */
  #observedBelow = 0;
  #random: Random | undefined;
  /** The fields of `end`, once the function has returned. */
  #result: string | undefined;

  #isInTurn = false;
  #isEager = false;
  #lines: string[] = [];
  #candidates: Candidate[] = [];

  /** `onBug` makes the call stuck. It may be called at any time, and more than once. */
  constructor(start: Start, onBug: OnBug) {
    this.start = start;
    this.now = start.now;
    this.#onBug = onBug;
  }

  /** Begins the first turn. */
  begin(implementation: Implementation, inputError: string | undefined): void {
    this.#isInTurn = true;
    this.#isEager = this.start.eager === true;
    this.#run(implementation, inputError).then(
      (result) => {
        if (this.mayAct()) this.#result = result;
      },
      (error: unknown) => this.#onBug(describeBug(error), error),
    );
  }

  async #run({ parse, run }: Implementation, inputError: string | undefined): Promise<string> {
    const name = this.start.function;
    let input: unknown = this.start.input ?? null;
    try {
      if (inputError === undefined && parse !== undefined) input = parse(input);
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

  /** Begins a later turn. */
  deliver({ op, now, done, fail, cancellation, eager }: Answer): void {
    if (op >= this.nextOp) {
      throw new ProtocolError(`the function has not made operation ${op}, which was answered: has its code changed?`);
    }
    this.#isInTurn = true;
    this.#isEager = eager === true;
    this.now = now;
    const cancelledOp = cancellation ? op : undefined;
    const operation = this.#close(op);
    if (fail && fail.kind !== "cancelled" && operation?.isWatched === false)
      this.#failed.push([operation, fail.message]);
    operation?.settle(fail ? { kind: fail.kind, message: fail.message, cancelledOp } : { value: done });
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

    if (this.#result === undefined && this.#open.size === 0) this.#onBug(WAITS_FOR_NOTHING);
    const hasEnded = this.#result !== undefined && this.#openEffects === 0;
    if (hasEnded) this.#warnOfLostErrors();
    lines.push(hasEnded ? `{"end":{${this.#result}}}\n` : '{"idle":{}}\n');
    return { text: lines.join(""), hasEnded, started };
  }

  #warnOfLostErrors(): void {
    for (const [operation, message] of this.#failed) if (!operation.isWatched) warnOfLostError(this.start, message);
  }

  /** The effect of an operation, unless it was answered or dropped. */
  effect({ op, name }: AttemptOrder): Effect | undefined {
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
    return effect;
  }

  mayAct(): boolean {
    if (!this.#isInTurn) this.#onBug(OUTSIDE_TURN);
    return this.#isInTurn;
  }

  /** Makes an operation. Each of `fields` begins with a comma. */
  submit<T>(kind: string, fields: string, effect?: Effect): Pending<T> {
    // An exception could come up in a timer's callback and end the process, so the operation just never settles.
    if (!this.mayAct()) return new Pending(this);
    const excess = findExcess(fields, `the operation '${kind}'`);
    if (excess !== undefined) return this.refuse(excess);
    const op = this.nextOp++;
    const operation = new Pending<T>(this, DROPPABLE.has(kind) ? () => this.#drop(op) : undefined);
    this.#open.set(op, { operation, effect });
    if (effect !== undefined) this.#addEffect(op, effect);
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

  #addEffect(op: number, effect: Effect): void {
    this.#openEffects++;
    const hash = fnv1a(effect.name);
    const count = this.#effectsByHash.get(hash) ?? 0;
    this.#effectsByHash.set(hash, count + 1);
    if (!this.#isEager || effect.isLimited) return;
    const order = { op, number: 1, once: `${this.start.id}-${hex32(hash)}-${count}` };
    this.#candidates.push({ order, lineIndex: this.#lines.length });
  }

  #close(op: number): Pending<unknown> | undefined {
    const open = this.#open.get(op);
    this.#open.delete(op);
    if (open?.effect !== undefined) this.#openEffects--;
    return open?.operation;
  }

  #drop(op: number): boolean {
    this.#close(op);
    this.#lines.push(`{"drop":{"op":${op}}}\n`);
    return true;
  }

  observeCancellation(op: number): void {
    if (op < this.#observedBelow) return;
    this.#observedBelow = this.nextOp;
    this.#lines.push('{"observed":{}}\n');
  }

  random(): Random {
    this.mayAct();
    return (this.#random ??= new Random(this.start.id));
  }
}
