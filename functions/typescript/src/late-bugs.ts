// Bugs that a function shows while its call waits, as when a timer wins a race against a signal.
//
// The worker does not listen then. And a replay brings the next answer at once, so that this answer would win the race
// however late it came. The handler therefore remembers the bug, and reports it in place of that answer.

import type { Start } from "./protocol.js";

const MAX_CALLS = 10_000;

export interface LateBug {
  /** The number of answers that the function had received. */
  answers: number;
  message: string;
}

export class LateBugs {
  /** By call id, oldest first. */
  readonly #byCall = new Map<string, LateBug & { time: number }>();

  add(call: Start, bug: LateBug): void {
    // oxlint-disable-next-line no-console -- the only log that all runtimes have
    console.warn(`warning: while call ${call.id} of '${call.function}' was waiting: ${bug.message}`);
    const known = this.#byCall.get(call.id);
    if (known !== undefined && known.answers >= bug.answers) return;
    this.#byCall.set(call.id, { ...bug, time: Date.now() });
    if (this.#byCall.size <= MAX_CALLS) return;
    const [oldest = ""] = this.#byCall.keys();
    this.#byCall.delete(oldest);
  }

  /** The bug that came between the first `answers` answers and the next one, which has the time `now`. */
  take(call: Start, answers: number, now: number): string | undefined {
    const bug = this.#byCall.get(call.id);
    if (bug?.answers !== answers) return undefined;
    this.#byCall.delete(call.id);
    return bug.time < now ? bug.message : undefined;
  }
}
