// One attempt of an effect.

import { RetryAfter, asFailure } from "./errors.js";
import { type AttemptOrder, encodeMessage, findExcess } from "./protocol.js";
import { recordPlainly, recordResult } from "./recorded.js";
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
  arguments?: string;
  memo?: string;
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

const INSTANT_MILLISECONDS = 5;
const MAX_INSTANT_EFFECTS = 1000;

/** The effects whose last attempt in this process took next to no time. */
export class InstantEffects {
  readonly #names = new Set<string>();

  has(functionName: string, { name }: AttemptOrder): boolean {
    return this.#names.has(`${functionName} ${name}`);
  }

  note(functionName: string, { name }: Effect, milliseconds: number): void {
    if (this.#names.size >= MAX_INSTANT_EFFECTS) this.#names.clear();
    if (milliseconds < INSTANT_MILLISECONDS) this.#names.add(`${functionName} ${name}`);
    else this.#names.delete(`${functionName} ${name}`);
  }
}

export function finalFailure(message: string): string {
  return `"fail":${encodeMessage(message)},"final":true`;
}

/** Runs an attempt, and returns the outcome's fields for `attempted`. */
export async function runAttempt(
  { name, code }: Effect,
  attempt: Attempt,
  mayRetry: () => boolean,
  revision: number,
): Promise<string> {
  let result: unknown;
  try {
    result = await code(attempt);
  } catch (error) {
    const failure = asFailure(error);
    if (failure !== undefined) return finalFailure(String(failure.message));
    if (!mayRetry()) return finalFailure(messageOf(error));
    const fields = `"fail":${encodeMessage(messageOf(error))}`;
    return error instanceof RetryAfter ? `${fields},"after":${error.seconds}` : fields;
  }
  const json = revision < 1 ? recordPlainly(result ?? null, name) : recordResult(result ?? null);
  const excess = findExcess(json, `the result of effect '${name}'`);
  return excess === undefined ? `"done":${json}` : finalFailure(excess);
}
