// Notices that effects of one name have changed places in a replay, before they take each other's results.
//
// An effect's memo begins with its identity: a hash of its `arguments`, or else of its source text. The worker returns
// the first memo with each attempt and the answer. A new build changes the texts too, so only the same identities in
// another order count. Even that is no proof for a new closure, whose variables may have kept their order.

import type { Effect } from "./effect.js";

export class Order {
  /** By identity and name: the last operation that has them. */
  readonly #latest = new Map<string, number>();
  /** The identities and names that an operation had in its first run, and lacks now. */
  readonly #lost = new Set<string>();

  /** Returns whether the effect is the first of its kind. */
  add(op: number, { identity, name }: Effect): boolean {
    const { size } = this.#latest;
    return this.#latest.set(`${identity} ${name}`, op).size > size;
  }

  /** Whether an attempt of the effect would repeat what another operation has done. */
  isRepeat({ identity, name }: Effect): boolean {
    return this.#lost.size > 0 && this.#lost.has(`${identity} ${name}`);
  }

  /** Whether the effect has changed places, given its operation's identity in the first run. */
  isSwapped(op: number, effect: Effect, first: string): boolean {
    if (effect.identity === first) return false;
    const key = `${first} ${effect.name}`;
    this.#lost.add(key);
    return this.isRepeat(effect) || (this.#latest.get(key) ?? op) > op;
  }
}
