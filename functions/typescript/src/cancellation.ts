// Decides when a function has reacted to its cancellation. Until then the worker fails each new wait.
//
// A waiter proves nothing: `Promise.race` leaves one on each loser. So the error is only ever thrown into a function
// that can make no other progress. Whatever the function then does in that turn, the error has caused it.
//
// The code that reacts may be only a helper. Code that resumes from an older operation has then not seen the error, and
// its waits are marked `unaware`. The worker fails them, unless its journal shows that an earlier SDK has let them run.

export class Cancellation {
  /** Whether an error has arrived. Each later turn needs {@link release}. */
  hasArrived = false;
  #hasReacted = false;
  /** Whether the code that runs now follows from an error that was thrown, in this turn or an earlier one. */
  isKnown = false;
  /** Operations below this number were made before the function last reacted. */
  #observedBelow = 0;
  /** Whether all that runs in the rest of this turn follows from a cancellation's error. */
  #isCause = false;
  /** Errors of earlier turns that the function has awaited in this one. */
  #held: (() => void)[] = [];
  /** Where `observed` belongs among this turn's lines, once the error was thrown. */
  #lineIndex: number | undefined;
  #hasNewWait = false;

  /** Whether a new wait without a shield must fail, although the worker would accept it. */
  get refusesWaits(): boolean {
    return this.#hasReacted && !this.isKnown;
  }

  /** `wasKnown` is what {@link isKnown} was when the answered operation was made or awaited. */
  beginTurn(bringsError: boolean, wasKnown: boolean): void {
    this.isKnown = wasKnown;
    this.hasArrived ||= bringsError;
    this.#isCause = bringsError;
    this.#lineIndex = undefined;
    this.#hasNewWait = false;
  }

  /** Calls `reject`, which throws the error of `op` into the function, now or from {@link release}. */
  throwError(op: number, reject: () => void, lines: readonly string[]): void {
    if (this.#isCause || this.isKnown) {
      this.isKnown = true;
      // A worker applies `observed` to the whole turn, so a wait that was made unknowingly would go ahead.
      if (op >= this.#observedBelow && !this.#hasNewWait) this.#lineIndex ??= lines.length;
      reject();
    } else {
      this.#held.push(() => this.throwError(op, reject, lines));
    }
  }

  /** The function can make no other progress. */
  release(): void {
    this.#isCause = true;
    for (const throwError of this.#held.splice(0)) throwError();
  }

  /** The function returns, or makes or awaits an operation. Adds `observed` to `lines` if that is a reaction. */
  onAction(nextOp: number, isCancellable: boolean, lines: string[]): void {
    this.#hasNewWait ||= isCancellable;
    if (this.#lineIndex === undefined) return;
    lines.splice(this.#lineIndex, 0, '{"observed":{}}\n');
    this.#lineIndex = undefined;
    this.#observedBelow = nextOp;
    this.#hasReacted = true;
  }
}
