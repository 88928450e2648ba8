// One attempt of an effect.

import { RetryAfter, asFailure, stackOf } from "./errors.js";
import { type AttemptOrder, encodeMessage, findExcess } from "./protocol.js";
import { recordResult } from "./recorded.js";
import { messageOf } from "./shared/causes.js";

/** The argument of an effect. */
export interface Attempt {
  /** The same in every attempt of this effect, and different for every other effect. */
  readonly idempotencyKey: string;
  /** Counts the attempts from 1. */
  readonly number: number;
  /** Aborts when the attempt has timed out or was dropped, or when its result can no longer reach the worker. */
  readonly signal: AbortSignal;
}

export interface Effect {
  name: string;
  code: (attempt: Attempt) => unknown;
  /** As JSON. */
  arguments: string | undefined;
  /** A hash of its arguments, or else of its source text. */
  identity: string;
  /** Whether an earlier effect had the same function, so that it is not a new closure. */
  isReused?: boolean;
  /** Whether the attempts are limited. The worker then has to record each one before it starts. */
  isLimited: boolean;
  /** The attempt that runs in this request. */
  running?: RunningAttempt;
  /** Runs a task in the asynchronous context of `ctx.run`. */
  inContext: (task: () => void) => void;
}

/**
 * Captures the values of every `AsyncLocalStorage`. A promise's callback runs in the context that registered it, so
 * this needs no module of Node.js.
 */
export function captureContext(): Effect["inContext"] {
  const tasks: (() => void)[] = [];
  let wake: () => void;
  function wait(): void {
    void new Promise<void>((resolve) => (wake = resolve)).then(() => {
      wait();
      for (const task of tasks.splice(0)) task();
    });
  }
  wait();
  return (task) => {
    tasks.push(task);
    wake();
  };
}

export class RunningAttempt implements Attempt {
  readonly idempotencyKey: string;
  readonly number: number;
  /** Made on demand, because it costs more than the rest of a step. */
  #controller: AbortController | undefined;

  constructor(order: AttemptOrder) {
    this.idempotencyKey = order.once;
    this.number = order.number;
  }

  get signal(): AbortSignal {
    return (this.#controller ??= new AbortController()).signal;
  }

  abort(): void {
    (this.#controller ??= new AbortController()).abort();
  }
}

export function finalFailure(message: string): string {
  return `"fail":${encodeMessage(message)},"final":true`;
}

/** The fields of `attempted` for an exception. */
export function failureFields(error: unknown, mayRetry: boolean): string {
  const failure = asFailure(error);
  const stack = `,"stack":${encodeMessage(stackOf(error))}`;
  if (failure !== undefined || !mayRetry) return finalFailure(String(failure?.message ?? messageOf(error))) + stack;
  const pause = error instanceof RetryAfter ? `,"after":${error.seconds}` : "";
  return `"fail":${encodeMessage(messageOf(error))}${pause}${stack}`;
}

/** The fields of `attempted` for a result. */
export function resultFields(result: unknown, name: string): string {
  const json = recordResult(result ?? null);
  const excess = findExcess(json, `the result of effect '${name}'`);
  return excess === undefined ? `"done":${json}` : finalFailure(excess);
}
