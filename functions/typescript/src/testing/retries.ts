import type { Attempted, Journal, Result, Retry } from "./journal.js";
import type { Scheduler } from "./scheduler.js";

/** An effect that would be retried for ever fails the test after this many attempts. */
const MAX_ATTEMPTS = 1000;

export const CANCELLED: Result = { fail: { kind: "cancelled", message: "the call was cancelled" } };

type Effect = { op: number; name: string; once: string; retry: Retry };

/** The attempts of one effect, with their pauses and timeouts in virtual time. */
export class Retries {
  readonly #scheduler: Scheduler;
  readonly #journal: Journal;
  readonly #effect: Effect;
  readonly #onEnd: (result: Result) => void;
  #number = 0;
  #isCancelled = false;
  #mayRetry = true;
  #lastFailure: Result | undefined;
  #isStopped = false;
  #removeTimer: (() => void) | undefined;
  /** Set while an attempt runs. */
  #abort: (() => void) | undefined;

  constructor(scheduler: Scheduler, journal: Journal, effect: Effect, onEnd: (result: Result) => void) {
    this.#scheduler = scheduler;
    this.#journal = journal;
    this.#effect = effect;
    this.#onEnd = onEnd;
    scheduler.add(() => this.#attempt());
  }

  /** Lets the current attempt finish, and makes no other. */
  cancel(): void {
    this.#isCancelled = true;
    if (this.#abort === undefined) this.#end(CANCELLED);
  }

  /** The function has returned: the current or first attempt is the last. */
  forbidRetries(): void {
    this.#mayRetry = false;
    if (this.#abort === undefined && this.#lastFailure !== undefined) this.#end(this.#lastFailure);
  }

  stop(): void {
    this.#isStopped = true;
    this.#endAttempt();
  }

  #endAttempt(): void {
    this.#removeTimer?.();
    this.#abort?.();
    this.#abort = undefined;
  }

  #end(result: Result): void {
    if (this.#isStopped) return;
    this.stop();
    this.#onEnd(result);
  }

  async #attempt(): Promise<void> {
    if (this.#isStopped) return;
    const { op, name, once, retry } = this.#effect;
    const { clock } = this.#scheduler;
    const number = ++this.#number;
    const timeout = retry.timeout ?? 600;
    const timedOut = { type: "attempted", fail: `it took longer than ${timeout} s` } as const;
    this.#removeTimer = clock.at(clock.now + timeout * 1000, () => this.#onOutcome(number, timedOut));
    const start = (onBegin: () => void) => {
      const { outcome, abort } = this.#journal.attempt({ op, name, number, once }, onBegin);
      this.#abort = abort;
      return outcome;
    };
    await this.#scheduler.waitForEffect(start, async (outcome) => this.#onOutcome(number, await outcome));
  }

  #onOutcome(number: number, outcome: Attempted | undefined): void {
    if (outcome === undefined || number !== this.#number || this.#abort === undefined) return;
    this.#endAttempt();
    const { attempts, first = 0.1, factor = 2, longest = 60 } = this.#effect.retry;
    if (outcome.fail === undefined) return this.#end({ done: outcome.done });
    this.#lastFailure = { fail: { kind: "failed", message: outcome.fail } };
    if (outcome.final || number === attempts || !this.#mayRetry) return this.#end(this.#lastFailure);
    if (this.#isCancelled) return this.#end(CANCELLED);
    if (attempts === undefined && number === MAX_ATTEMPTS) {
      const why = `effect '${this.#effect.name}' has failed ${number} times, last with: ${outcome.fail}`;
      throw this.#journal.stuck(`${why}. Limit its attempts, or throw a Failure`);
    }
    const pause = outcome.after ?? Math.min(first * factor ** (number - 1) || 0, longest);
    const { clock } = this.#scheduler;
    this.#removeTimer = clock.at(clock.now + pause * 1000, () => this.#scheduler.add(() => this.#attempt()));
  }
}
