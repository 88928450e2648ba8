// One attempt of an effect.

import { RetryAfter, asFailure } from "./errors.js";
import { encode } from "./json.js";
import { type AttemptOrder, encodeMessage, findExcess } from "./protocol.js";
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
  /** Whether the attempts are limited. The worker then has to record each one before it starts. */
  isLimited: boolean;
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

/**
 * Runs an attempt, and returns the outcome's fields for `attempted`. It rejects if the result is not JSON: the effect
 * has then taken place, so it may neither be repeated nor be reported as failed.
 */
export async function runAttempt({ name, code }: Effect, attempt: Attempt): Promise<string> {
  let result: unknown;
  try {
    result = await code(attempt);
  } catch (error) {
    const failure = asFailure(error);
    if (failure !== undefined) return finalFailure(String(failure.message));
    const fields = `"fail":${encodeMessage(messageOf(error))}`;
    return error instanceof RetryAfter ? `${fields},"after":${error.seconds}` : fields;
  }
  const what = `the result of effect '${name}'`;
  const json = encode(result ?? null, what);
  const excess = findExcess(json, what);
  return excess === undefined ? `"done":${json}` : finalFailure(excess);
}
