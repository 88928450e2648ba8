// Notices that effects of one name have changed places in a replay, before they take each other's results.
//
// An effect's memo is a hash of its source text. The worker returns the first memo with each attempt and the answer.
// A new build changes the texts too, so only the same hashes in another order count.

import type { Effect } from "./effect.js";
import { fnv1a } from "./random.js";

export class Order {
  /** By name, and by the hash of a source text: the last operation that has it. */
  readonly #latest = new Map<string, Map<string, number>>();
  /** The hashes and names of source texts that an operation had in its first run, and lacks now. */
  readonly #lost = new Set<string>();

  /** Gives an effect its memo. Says why, if it has changed places. */
  add(op: number, effect: Effect): string | undefined {
    const { name, code } = effect;
    const memo = fnv1a(Function.prototype.toString.call(code)).toString(36);
    effect.memo = memo;
    this.#latest.set(name, (this.#latest.get(name) ?? new Map<string, number>()).set(memo, op));
    return this.#lost.size > 0 && this.#lost.has(`${memo} ${name}`) ? reordered(name) : undefined;
  }

  /** Says why, if the effect has changed places. */
  compare(op: number, { name, memo }: Effect, firstMemo: string): string | undefined {
    if (memo === firstMemo) return undefined;
    this.#lost.add(`${firstMemo} ${name}`);
    return (this.#latest.get(name)?.get(firstMemo) ?? op) > op ? reordered(name) : undefined;
  }
}

function reordered(name: string): string {
  return (
    `the effects '${name}' have their code in another order in a replay, so they would get each other's results: ` +
    "sort what the function loops over, or make random choices in an effect"
  );
}
