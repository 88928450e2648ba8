// One request and its response, whatever carries them.
//
// Lines and their messages are processed strictly in order, each turn to its end. Only effects run beside that.

import type { Catalog } from "./catalog.js";
import { type Effect, InstantEffects, RunningAttempt, finalFailure, runAttempt } from "./effect.js";
import { describeBug } from "./errors.js";
import { Execution } from "./execution.js";
import type { LateBug, LateBugs } from "./late-bugs.js";
import type { Answer, AttemptOrder, Message, Start } from "./protocol.js";
import { MAX_REQUEST_LINE_BYTES, ProtocolError, decodeLine, encodeMessage } from "./protocol.js";
import { LineSplitter } from "./shared/lines.js";
import type { LineVerifier } from "./signature.js";
import { defer, runTurn } from "./turns.js";

/** With more unprocessed bytes than this, the request should not be read further. */
const MAX_BACKLOG_BYTES = 1 << 20;
/** During a replay, replies are collected up to this length before they are written. */
const MAX_BATCH_CHARACTERS = 1 << 16;
/** With more unsent bytes, the request is not read further. A proxy may read only after it has sent everything. */
export const MAX_UNSENT_BYTES = 64 << 20;
/** How long a draining handler waits for a message that may be in flight. */
const IN_FLIGHT_MILLISECONDS = 2000;

const instantEffects = new InstantEffects();

/** The body of the response. */
export interface Output {
  write(text: string): void;
  end(text: string): void;
}

function isDueWhileDraining(message: Message, { revision, nextOp }: Execution): boolean {
  return message.type === "abort" || (message.type === "attempt" && revision < 1 && message.body.op < nextOp);
}

export class Exchange {
  /** Lets the test worker see each effect as it is made. */
  onEffect: ((effect: Effect) => void) | undefined;
  /** The test worker replaces this, since its time is virtual. */
  onLateBug = (call: Start, bug: LateBug) => this.#lateBugs.add(call, bug);
  readonly #catalog: Catalog;
  readonly #lateBugs: LateBugs;
  readonly #verify: LineVerifier;
  readonly #output: Output;

  readonly #splitter = new LineSplitter(MAX_REQUEST_LINE_BYTES, (reason) => new ProtocolError(reason));
  #lines: string[] = [];
  #backlogBytes = 0;
  #hasInputEnded = false;
  /** Set while lines are being processed. */
  #processing: Promise<void> | undefined;

  #execution: Execution | undefined;
  #answers = 0;
  /** Whether the function has ended, or has shown a bug. */
  #isOver = false;
  /** By operation and attempt number. */
  readonly #attempts = new Map<string, RunningAttempt>();
  /** The effects with limited attempts whose last attempt has succeeded. */
  readonly #succeeded = new Set<number>();
  /** Set once the handler drains. */
  #drainTimer: ReturnType<typeof setTimeout> | undefined;

  #unsent = "";
  #isFlushScheduled = false;
  #isClosed = false;

  constructor(catalog: Catalog, lateBugs: LateBugs, verify: LineVerifier, output: Output) {
    this.#catalog = catalog;
    this.#lateBugs = lateBugs;
    this.#verify = verify;
    this.#output = output;
  }

  /** The function's time, during its turns. */
  get turnTime(): number | undefined {
    return this.#execution?.isInTurn ? this.#execution.now : undefined;
  }

  /** Takes a part of the request's body. If it returns a promise, await that before reading more. */
  receive(chunk: Uint8Array): Promise<void> | undefined {
    if (this.#isClosed || this.#hasInputEnded) return undefined;
    try {
      this.#splitter.split(chunk, this.#lines);
    } catch (error) {
      this.#onError(error);
      return undefined;
    }
    this.#backlogBytes += chunk.length;
    if (this.#lines.length === 0) return undefined;
    this.#processing ??= this.#process();
    return this.#backlogBytes > MAX_BACKLOG_BYTES ? this.#processing : undefined;
  }

  /** The request's body has ended. */
  endInput(): void {
    if (!this.#hasInputEnded && this.#splitter.hasPartialLine) {
      this.#onError(new ProtocolError("its last line does not end with a newline"));
    }
    this.#ignoreInput();
  }

  /** Takes no further turn, and ends the response once the running effects have been reported. */
  drain(): void {
    if (this.#isClosed || this.#hasInputEnded) return;
    this.#drainTimer ??= setTimeout(() => this.#ignoreInput(), IN_FLIGHT_MILLISECONDS);
    if (this.#processing === undefined) this.#flush();
  }

  /** Whether an attempt may be in flight that would count as failed, because the worker does not know `stopping`. */
  #expectsAttempt(): boolean {
    const execution = this.#execution;
    if (execution === undefined) return true;
    return execution.revision < 1 && execution.limitedEffects().some((op) => !this.#succeeded.has(op));
  }

  #ignoreInput(): void {
    this.#hasInputEnded = true;
    if (this.#processing === undefined) this.#flush();
  }

  /** The connection is lost, so no result can reach the worker. */
  close(): void {
    this.#isClosed = true;
    clearTimeout(this.#drainTimer);
    for (const attempt of this.#attempts.values()) attempt.abort();
    this.#attempts.clear();
  }

  async #process(): Promise<void> {
    // The caller stores this promise first.
    await undefined;
    try {
      while (this.#lines.length > 0 && !this.#isClosed) {
        const lines = this.#lines;
        this.#lines = [];
        this.#backlogBytes = 0;
        for (const line of lines) {
          if (line === "") {
            this.#unsent += "\n";
            continue;
          }
          const json = this.#verify(line);
          const draining = this.#drainTimer === undefined ? undefined : this.#execution;
          for (const message of decodeLine(typeof json === "string" ? json : await json)) {
            if (this.#isClosed) return;
            if (draining !== undefined && !isDueWhileDraining(message, draining)) continue;
            await this.#handle(message);
            if (this.#unsent.length > MAX_BATCH_CHARACTERS) this.#flush();
          }
        }
      }
    } catch (error) {
      this.#onError(error);
    }
    this.#processing = undefined;
    // An instant effect is reported in the same write as the turn that started it.
    if (this.#attempts.size > 0) this.#scheduleFlush();
    else this.#flush();
  }

  #handle(message: Message): Promise<void> | void {
    if (message.type === "describe") {
      this.#unsent += this.#catalog.manifest;
      return;
    }
    if (message.type === "start") {
      if (this.#execution !== undefined) throw new ProtocolError("it has a second 'start'");
      const implementation = this.#catalog.find(message.body);
      if (typeof implementation === "string") return this.#stuck(implementation);
      const execution = new Execution(message.body, (why, error) => this.#onBug(why, error), this.onEffect);
      this.#execution = execution;
      return this.#turn(execution, () => execution.begin(implementation, message.inputError));
    }
    const execution = this.#execution;
    if (execution === undefined) throw new ProtocolError(`it has '${message.type}' before 'start'`);
    if (message.type === "answer") return this.#deliver(execution, message.body);
    if (message.type === "attempt") return this.#startAttempts(execution, [message.body]);
    const name = `${message.body.op}.${message.body.number}`;
    this.#attempts.get(name)?.abort();
    this.#attempts.delete(name);
  }

  #deliver(execution: Execution, answer: Answer): Promise<void> | void {
    const bug = this.#lateBugs.take(execution.start, this.#answers++, answer.now);
    if (bug !== undefined) return this.#stuck(bug);
    return this.#turn(execution, () => execution.deliver(answer));
  }

  #turn(execution: Execution, begin: () => void): Promise<void> {
    return new Promise((resolve) => {
      runTurn(
        () => {
          try {
            if (!this.#isClosed) begin();
          } catch (error) {
            this.#onError(error);
          }
        },
        () => resolve(this.#endTurn(execution)),
        (error) => execution.onUnhandledRejection(error),
        execution.cancellation.hasArrived ? () => execution.cancellation.release() : undefined,
      );
    });
  }

  #endTurn(execution: Execution): Promise<void> | void {
    const { text, hasEnded, started } = execution.endTurn();
    this.#isOver ||= hasEnded;
    if (hasEnded) return this.#end(text);
    this.#unsent += text;
    if (started.length > 0) return this.#startAttempts(execution, started);
  }

  /**
   * An effect may block the process, so the turns before it leave first, and cannot time out. For an instant effect that
   * write would add half to a step's cost. If one blocks after all, a worker with a revision notices that, and waits.
   */
  async #startAttempts(execution: Execution, orders: AttemptOrder[]): Promise<void> {
    const isInstant = (order: AttemptOrder) => instantEffects.has(execution.start.function, order);
    if (this.#unsent !== "" && (execution.revision < 1 || !orders.every(isInstant))) {
      this.#flush();
      await new Promise<void>(defer);
    }
    for (const order of orders) this.#startAttempt(execution, order);
  }

  #startAttempt(execution: Execution, order: AttemptOrder): void {
    if (this.#isClosed) return;
    const report = (outcome: string) => {
      this.#unsent += `{"attempted":{"op":${order.op},"number":${order.number},${outcome}}}\n`;
    };
    const effect = execution.effect(order);
    if (typeof effect === "string") return report(finalFailure(effect));
    const name = `${order.op}.${order.number}`;
    if (this.#attempts.has(name)) return;
    const attempt = new RunningAttempt(order);
    this.#attempts.set(name, attempt);
    effect.running = attempt;
    const began = performance.now();
    const onOutcome = (outcome: string) => {
      instantEffects.note(execution.start.function, effect, performance.now() - began);
      if (effect.running === attempt) effect.running = undefined;
      if (!this.#attempts.delete(name)) return;
      if (effect.isLimited && outcome.startsWith('"done"')) this.#succeeded.add(order.op);
      report(outcome);
      this.#scheduleFlush();
    };
    effect.inContext(() => {
      runAttempt(effect, attempt, () => !execution.hasReturned, execution.revision).then(onOutcome, (error) =>
        this.#onError(error),
      );
    });
  }

  #scheduleFlush(): void {
    if (this.#isFlushScheduled) return;
    this.#isFlushScheduled = true;
    defer(() => {
      this.#isFlushScheduled = false;
      this.#flush();
    });
  }

  #flush(): void {
    if (this.#processing === undefined && this.#attempts.size === 0) {
      const isDraining = this.#drainTimer !== undefined;
      if (isDraining && this.#execution?.revision) return this.#end('{"stopping":{}}\n');
      if (this.#hasInputEnded || (isDraining && !this.#expectsAttempt())) return this.#end("");
    }
    if (this.#isClosed || this.#unsent === "") return;
    this.#output.write(this.#unsent);
    this.#unsent = "";
  }

  #onBug(message: string, error?: unknown): void {
    const isWaiting = !this.#isOver && this.#processing === undefined && this.#attempts.size === 0;
    this.#isOver = true;
    if (isWaiting && this.#execution) this.onLateBug(this.#execution.start, { answers: this.#answers, message });
    this.#stuck(message, error);
  }

  #onError(error: unknown): void {
    if (error instanceof ProtocolError) this.#stuck(`the handler refuses the request: ${error.message}`);
    else this.#stuck(describeBug(error), error);
  }

  /** The operations of an unfinished turn are withheld, so that they do not bind the corrected code. */
  #stuck(message: string, error?: unknown): void {
    if (this.#isClosed) return;
    const start = this.#execution?.start;
    const subject = start ? `call ${start.id} of '${start.function}'` : "a request";
    // oxlint-disable-next-line no-console -- the only log that all runtimes have
    if (error !== undefined) console.error("%s is stuck:", subject, error);
    this.#end(`{"stuck":{"message":${encodeMessage(message)}}}\n`);
  }

  #end(text: string): void {
    if (this.#isClosed) return;
    this.close();
    this.#output.end(this.#unsent + text);
  }
}
