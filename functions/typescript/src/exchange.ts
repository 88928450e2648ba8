// One request and its response, whatever carries them.
//
// Lines and their messages are processed strictly in order, each turn to its end. Only effects run beside that.

import type { Catalog } from "./catalog.js";
import { type Effect, RunningAttempt, failureFields, finalFailure, resultFields } from "./effect.js";
import { Failure, describeBug, stackOf } from "./errors.js";
import { Execution } from "./execution.js";
import type { Answer, AttemptOrder, Message, Start } from "./protocol.js";
import { MAX_REQUEST_LINE_BYTES, OLD_WORKER, ProtocolError, REVISION } from "./protocol.js";
import { decodeLine, encodeMessage, splitMemo } from "./protocol.js";
import { LineSplitter } from "./shared/lines.js";
import type { LineVerifier } from "./signature.js";
import { defer, runTurn } from "./turns.js";
import { logError, logWarning } from "./warnings.js";

/** With more unprocessed bytes than this, the request should not be read further. */
const MAX_BACKLOG_BYTES = 1 << 20;
/** During a replay, replies are collected up to this length before they are written. */
const MAX_BATCH_CHARACTERS = 1 << 16;
/** With more unsent bytes, the request is not read further. A proxy may read only after it has sent everything. */
export const MAX_UNSENT_BYTES = 64 << 20;
/** How long a draining handler waits for a message that may be in flight. */
const IN_FLIGHT_MILLISECONDS = 2000;
const INSTANT_MILLISECONDS = 5;
const MAX_REMEMBERED = 10_000;

/** The functions and effects whose last attempt in this process took next to no time. */
const instantEffects = new Set<string>();
/**
 * By call id: a bug that a function has shown while it waited after so many answers, as when a timer wins a race
 * against a signal. The worker does not listen then, and in a replay the next answer would win, however late it came.
 */
const lateBugs = new Map<string, { answers: number; message: string; time: number }>();

/** The body of the response. */
export interface Output {
  write(text: string): void;
  end(text: string): void;
}

export class Exchange {
  /** Let the test worker see each effect as it is made, and each attempt as it begins. */
  onEffect: ((effect: Effect) => void) | undefined;
  onAttempt: (() => void) | undefined;
  /** Set by the test worker, whose time is virtual. */
  onLateBug: ((message: string) => void) | undefined;
  readonly #catalog: Catalog;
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
  /** The defaults of the input from an effect's memo, and the lines before they came. */
  #keptDefaults: string | undefined;
  #pastLines: string[] = [];
  #isRepeating = false;
  /** Whether the function has ended, or has shown a bug. */
  #isOver = false;
  /** By operation and attempt number. */
  readonly #attempts = new Map<string, RunningAttempt>();
  /** Set once the handler drains. */
  #drainTimer: ReturnType<typeof setTimeout> | undefined;

  #unsent = "";
  #isFlushScheduled = false;
  #isClosed = false;

  constructor(catalog: Catalog, verify: LineVerifier, output: Output) {
    this.#catalog = catalog;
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
          const verified = this.#verify(line);
          const json = typeof verified === "string" ? verified : await verified;
          const messages = decodeLine(json);
          if (this.#findDefaults(json, messages)) await this.#repeat();
          const isDraining = this.#drainTimer !== undefined && this.#execution !== undefined;
          for (const message of messages) {
            if (this.#isClosed) return;
            if (isDraining && message.type !== "abort") continue;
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

  /** Looks ahead for the input's first defaults. Returns whether the function has begun with others. */
  #findDefaults(json: string, messages: Message[]): boolean {
    const execution = this.#execution;
    if (this.#keptDefaults !== undefined || (execution !== undefined && execution.defaults === undefined)) return false;
    for (const message of messages) {
      const memo = message.type === "answer" || message.type === "attempt" ? message.body.memo : undefined;
      if (memo) this.#keptDefaults ??= splitMemo(memo)[1];
    }
    if (this.#keptDefaults === undefined) this.#pastLines.push(json);
    return this.#keptDefaults !== undefined && execution !== undefined && execution.defaults !== this.#keptDefaults;
  }

  /** Runs the function again with those defaults, up to the same turn. The worker has the operations already. */
  async #repeat(): Promise<void> {
    const trace = this.#execution?.trace;
    [this.#execution, this.#answers, this.#isRepeating] = [undefined, 0, true];
    for (const message of this.#pastLines.splice(0).flatMap(decodeLine)) {
      if (message.type === "start" || message.type === "answer") await this.#handle(message);
    }
    this.#isRepeating = false;
    if (trace === (this.#execution as Execution | undefined)?.trace) return;
    this.#stuck("its operations depend on a default that 'parse' generates: let the caller send it, or use ctx.uuid()");
  }

  #handle(message: Message): Promise<void> | void {
    if (message.type === "describe") {
      this.#unsent += this.#catalog.manifest;
      return;
    }
    if (message.type === "start") {
      if (this.#execution !== undefined) throw new ProtocolError("it has a second 'start'");
      if ((message.body.revision ?? 0) < REVISION) return this.#end(OLD_WORKER);
      const implementation = this.#catalog.find(message.body);
      if (typeof implementation === "string") return this.#stuck(implementation);
      const execution: Execution = new Execution(message.body, {
        onBug: (why, crash) => execution === this.#execution && this.#onBug(message.body, why, crash),
        onWarning: (text) => void (this.#unsent += `{"warning":{"message":${encodeMessage(text)}}}\n`),
        onEffect: this.onEffect,
      });
      this.#execution = execution;
      return this.#turn(execution, () => execution.begin(implementation, message.inputError, this.#keptDefaults));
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
    const bug = lateBugs.get(execution.start.id);
    const isDue = bug?.answers === this.#answers++ && lateBugs.delete(execution.start.id);
    if (isDue && bug.time < answer.now) return this.#stuck(bug.message);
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
    if (this.#isRepeating) return;
    this.#isOver ||= hasEnded;
    if (hasEnded) return this.#end(text);
    this.#unsent += text;
    if (started.length > 0) return this.#startAttempts(execution, started);
  }

  /**
   * An effect may block the process, so the turns before it leave first, and cannot time out. For an instant effect
   * that write would add half to a step's cost. If one blocks after all, the worker notices, and waits.
   */
  async #startAttempts(execution: Execution, orders: AttemptOrder[]): Promise<void> {
    const isInstant = (order: AttemptOrder) => instantEffects.has(`${execution.start.function} ${order.name}`);
    if (this.#unsent !== "" && !orders.every(isInstant)) {
      this.#flush();
      await new Promise<void>(defer);
    }
    for (const order of orders) this.#startAttempt(execution, order);
  }

  #startAttempt(execution: Execution, order: AttemptOrder): void {
    if (this.#isClosed) return;
    const head = `{"attempted":{"op":${order.op},"number":${order.number}`;
    const report = (fields: string) => void (this.#unsent += `${head},${fields}}}\n`);
    const effect = execution.effect(order);
    if (typeof effect === "string") return report(finalFailure(effect));
    const name = `${order.op}.${order.number}`;
    if (this.#attempts.has(name)) return;
    const attempt = new RunningAttempt(order);
    this.#attempts.set(name, attempt);
    effect.running = attempt;
    this.onAttempt?.();
    const began = performance.now();
    const run = async ({ code }: Effect) => {
      let result: unknown, failure: { error: unknown } | undefined;
      try {
        result = await code(attempt);
      } catch (error) {
        failure = { error };
      }
      const key = `${execution.start.function} ${effect.name}`;
      if (performance.now() - began >= INSTANT_MILLISECONDS) instantEffects.delete(key);
      else if (instantEffects.add(key).size > MAX_REMEMBERED) instantEffects.clear();
      if (effect.running === attempt) effect.running = undefined;
      if (!this.#attempts.delete(name)) return;
      this.#scheduleFlush();
      if (failure === undefined) return report(resultFields(result, effect.name));
      report(failureFields(failure.error, execution.mayRetry(order.op)));
      // Only attempts 1, 2, 4 and so on, so that an outage does not flood the log.
      if (order.number & (order.number - 1) || failure.error instanceof Failure) return;
      logError(execution.start, `attempt ${order.number} of effect '${effect.name}' has failed`, failure.error);
    };
    effect.inContext(() => void run(effect).catch((error: unknown) => this.#onError(error)));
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
      if (this.#drainTimer !== undefined && this.#execution !== undefined) return this.#end('{"stopping":{}}\n');
      if (this.#hasInputEnded) return this.#end("");
    }
    if (this.#isClosed || this.#unsent === "") return;
    this.#output.write(this.#unsent);
    this.#unsent = "";
  }

  #onBug(start: Start, message: string, crash?: { error: unknown }): void {
    const isWaiting = !this.#isOver && this.#processing === undefined && this.#attempts.size === 0;
    this.#isOver = true;
    if (isWaiting && this.onLateBug) this.onLateBug(message);
    else if (isWaiting) this.#remember(start, message);
    this.#stuck(message, crash, crash !== undefined);
  }

  #remember(call: Start, message: string): void {
    logWarning(call, `while it was waiting, ${message}`, true);
    if ((lateBugs.get(call.id)?.answers ?? -1) >= this.#answers) return;
    lateBugs.set(call.id, { answers: this.#answers, message, time: Date.now() });
    if (lateBugs.size > MAX_REMEMBERED) lateBugs.delete(lateBugs.keys().next().value as string);
  }

  #onError(error: unknown): void {
    if (error instanceof ProtocolError) this.#stuck(`the handler refuses the request: ${error.message}`);
    else this.#stuck(describeBug(error), { error });
  }

  /** The operations of an unfinished turn are withheld, so that they do not bind the corrected code. */
  #stuck(message: string, thrown?: { error: unknown }, hasCrashed = false): void {
    if (this.#isClosed) return;
    if (thrown !== undefined) logError(this.#execution?.start, "it is stuck", thrown.error);
    const stack = thrown === undefined ? "" : `,"stack":${encodeMessage(stackOf(thrown.error))}`;
    this.#end(`{"stuck":{"message":${encodeMessage(message)},"crashed":${hasCrashed}${stack}}}\n`);
  }

  #end(text: string): void {
    if (this.#isClosed) return;
    this.close();
    this.#output.end(this.#unsent + text);
  }
}
