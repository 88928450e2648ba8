import { type FailureKind, Failure } from "./errors.js";
import { thrownTo } from "./turns.js";

/** Something that a function has begun. It runs whether or not it is awaited, and it works wherever a promise does. */
export interface Operation<T> extends Promise<T> {
  /**
   * Stops waiting for a sleep, a promise, an effect or a call, which must not be awaited afterwards. A running effect
   * gets its abort signal, and a callee that has begun goes on. Other operations are not affected.
   */
  drop(): void;
}

export type Outcome =
  | { value: unknown }
  | {
      kind: FailureKind;
      message: string;
      /** The operation's number, if the error reports the call's cancellation. */
      cancelledOp?: number | undefined;
    };

/** What an operation needs of its function's execution. */
export interface Owner {
  /** Whether the function may act now. Otherwise this makes the call stuck. */
  mayAct(): boolean;
  /** Code awaits an operation. Returns whether that code knows of a cancellation. */
  onAwait(isEndedWait: boolean): boolean;
  /** Calls `reject` within this turn. */
  throwCancellation(op: number, reject: () => void): void;
  /** Nothing has caught an error. Returns what to call if something does after all. */
  onUnhandledRejection(error: unknown): () => void;
}

function ignore(): void {}

let isWatchingRaces = false;

/** Wraps `Promise.race` and `Promise.any`, since their entrants cannot see that they have lost. */
export function watchRaces(): void {
  if (isWatchingRaces) return;
  isWatchingRaces = true;
  for (const name of ["race", "any"] as const) {
    const apply = (combine: typeof Promise.race, constructor: unknown, values: unknown[]) => {
      const race = Reflect.apply(combine, constructor, values) as Promise<unknown>;
      if (Array.isArray(values[0]) || values[0] instanceof Set) Pending.suspendLosers([...values[0]], race);
      return race;
    };
    Reflect.set(Promise, name, new Proxy(Promise[name] as typeof Promise.race, { apply }));
  }
}

/**
 * An operation's state. It is not a native promise, because it must know whether code awaits it: only then can a
 * cancellation be observed, and only then can a failure be a rejection.
 */
export class Pending<T> implements Operation<T> {
  /** Whether code that knows of a cancellation has made or awaited it. */
  followsCancellation = false;
  /** Of a wait for a message: makes it anew. It is suspended while all races for which it was awaited are over. */
  renew: (() => Pending<T>) | undefined;
  readonly #owner: Owner;
  /** Stops the work, and says whether that is possible. */
  #release: (() => boolean) | undefined;
  #outcome: Outcome | undefined;
  #isDropped = false;
  #isWatched = false;
  #isSuspended = false;
  #awaits = 0;
  #hasCatch = false;
  /** Counts callbacks too, and no race that is over. */
  #waiters = 0;
  #promise: Promise<T> | undefined;
  #watchers: ((outcome: Outcome) => void)[] | undefined;

  constructor(owner: Owner, release?: () => boolean) {
    this.#owner = owner;
    this.#release = release;
  }

  /** Settles like the first of `entrants` to settle, and drops the others. */
  static race<T>(owner: Owner, entrants: [name: string | number, operation: Pending<unknown>][]): Pending<T> {
    if (entrants.some(([, operation]) => operation.#isDropped)) throw droppedError();
    const dropAll = () => {
      for (const [, operation] of entrants) operation.drop();
      return true;
    };
    const race = new Pending<T>(owner, dropAll);
    for (const [winner, operation] of entrants) {
      operation.#awaits++;
      if (race.#outcome === undefined) operation.#addWaiter();
      operation.#watch((outcome) => {
        if (race.#outcome !== undefined) return;
        race.settle("value" in outcome ? { value: { winner, value: outcome.value } } : outcome);
        dropAll();
      });
    }
    return race;
  }

  /** Keeps the losers of a native race from taking messages that nobody would see. */
  static suspendLosers(entrants: unknown[], race: Promise<unknown>): void {
    for (const entrant of entrants) {
      if (!(entrant instanceof Pending) || entrant.renew === undefined) continue;
      const leave = () => entrant.#removeWaiter();
      race.then(leave, leave);
    }
  }

  #removeWaiter(): void {
    if (--this.#waiters > 0 || this.#outcome !== undefined || this.#isDropped || !this.#owner.mayAct()) return;
    this.#release?.();
    this.#release = () => true;
    this.#isSuspended = true;
  }

  #addWaiter(): void {
    this.#waiters++;
    const renewed = this.#isSuspended ? this.renew?.() : undefined;
    if (renewed === undefined) return;
    this.#isSuspended = false;
    this.#release = renewed.#release;
    renewed.#watch((outcome) => this.settle(outcome));
  }

  get [Symbol.toStringTag](): string {
    return "Operation";
  }

  get isWait(): boolean {
    return this.#release !== undefined;
  }

  /** Whether code has awaited or raced the operation, or a promise that is chained to it. */
  get isAwaited(): boolean {
    return this.#awaits > 0;
  }

  /** Whether any code gets the outcome, if only a callback. */
  get isWatched(): boolean {
    return this.#isWatched;
  }

  /** Whether any code gets a failure. */
  get isHandled(): boolean {
    return this.isAwaited || this.#hasCatch;
  }

  settle(outcome: Outcome): void {
    if (this.#isDropped) return;
    this.#outcome = outcome;
    for (const watcher of this.#watchers ?? []) watcher(outcome);
    this.#watchers = undefined;
  }

  #watch(watcher: (outcome: Outcome) => void): void {
    this.#isWatched = true;
    if (this.#outcome === undefined) (this.#watchers ??= []).push(watcher);
    else watcher(this.#outcome);
  }

  drop(): void {
    if (this.#outcome !== undefined || this.#isDropped || !this.#owner.mayAct()) return;
    this.#isDropped = this.#release?.() ?? false;
  }

  #awaited(): Promise<T> {
    if (!this.#owner.mayAct()) return new Promise(ignore);
    if (this.#isDropped) return Promise.reject(droppedError());
    this.#addWaiter();
    if (this.#owner.onAwait(this.isWait && this.#outcome !== undefined)) this.followsCancellation = true;
    // An earlier waiter may have ignored the cancellation, so it is thrown anew for this one.
    if (this.#outcome && "kind" in this.#outcome && this.#outcome.cancelledOp !== undefined) this.#promise = undefined;
    return (this.#promise ??= new Promise((resolve, reject) => {
      this.#watch((outcome) => {
        if ("value" in outcome) return resolve(outcome.value as T);
        const fail = () => reject(thrownTo(this.#owner, new Failure(outcome.message, { kind: outcome.kind })));
        if (outcome.cancelledOp === undefined) fail();
        else this.#owner.throwCancellation(outcome.cancelledOp, fail);
      });
    }));
  }

  // oxlint-disable-next-line unicorn/no-thenable -- being awaitable is this class's purpose
  then<A = T, B = never>(
    onValue?: ((value: T) => A | PromiseLike<A>) | null,
    onError?: ((error: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    const promise = this.#awaited();
    const derived = promise.then(onValue, onError);
    if (onError) this.#hasCatch = true;
    // The operation's failure must not end the process just because a callback was attached to it.
    if (!onError) promise.catch(() => void derived.catch(ignore));
    // `await` and the combinators pass both callbacks.
    if (!onValue || !onError) return this.#chained(derived);
    this.#awaits++;
    return derived;
  }

  catch<B = never>(onError?: ((error: unknown) => B | PromiseLike<B>) | null): Promise<T | B> {
    return this.then(undefined, onError);
  }

  finally(onSettled?: (() => void) | null): Promise<T> {
    const promise = this.#awaited();
    const derived = promise.finally(onSettled);
    promise.catch(() => void derived.catch(ignore));
    return this.#chained(derived);
  }

  /** Counts the awaits of a native promise, which read its `constructor`. A wrapper would delay its callbacks. */
  #chained<U>(promise: Promise<U>): Promise<U> {
    const get = () => (this.#awaits++, Promise);
    const value: Promise<U>["then"] = (onValue, onError) => {
      if (onError) this.#hasCatch = true;
      if (!onValue || !onError) this.#awaits--;
      return this.#chained(Promise.prototype.then.call(promise, onValue, onError) as Promise<never>);
    };
    // oxlint-disable-next-line unicorn/no-thenable -- it is a promise
    return Object.setPrototypeOf(promise, Object.create(Promise.prototype, { constructor: { get }, then: { value } }));
  }
}

function droppedError(): Error {
  const advice = "ctx.race() drops its losers, so use Promise.race() to keep them";
  return new Error(`an operation was used after it had been dropped: ${advice}`);
}
