// Notices that effects of one name have changed places in a replay, before they take each other's results.
//
// An effect's memo is a hash of its source text. The worker returns the first memo with each attempt and the answer.
// A new build changes the texts too, so only the same hashes in another order count. Effects with the same
// text and no `arguments` cannot be told apart. They are correct in a fixed order, so they only cause a warning.

import type { Effect } from "./effect.js";
import { fnv1a } from "./random.js";

/** The functions and source texts that this process has warned of. */
const warned = new Set<string>();
const MAX_WARNINGS = 1000;

export class Order {
  readonly #functionName: string;
  /** By name, and by the hash of a source text: the last operation that has it. */
  readonly #latest = new Map<string, Map<string, number>>();
  /** The hashes and names of source texts that an operation had in its first run, and lacks now. */
  readonly #lost = new Set<string>();

  constructor(functionName: string) {
    this.#functionName = functionName;
  }

  /** Gives an effect its memo. Says why, if it has changed places. */
  add(op: number, effect: Effect): string | undefined {
    const { name, code } = effect;
    const memo = fnv1a(Function.prototype.toString.call(code)).toString(36);
    effect.memo = memo;
    if (effect.arguments === undefined && this.#latest.get(name)?.has(memo)) this.#warn(effect);
    this.#latest.set(name, (this.#latest.get(name) ?? new Map<string, number>()).set(memo, op));
    return this.#lost.size > 0 && this.#lost.has(`${memo} ${name}`) ? reordered(name) : undefined;
  }

  #warn({ name, memo }: Effect): void {
    const key = `${memo} ${this.#functionName}`;
    if (warned.has(key) || warned.size >= MAX_WARNINGS) return;
    warned.add(key);
    // oxlint-disable-next-line no-console -- the only log that all runtimes have
    console.warn(
      `warning: '${this.#functionName}' has several effects '${name}' with the same code. If their order varies, a ` +
        "replay swaps their results: pass what tells them apart to ctx.run(), as in { arguments: customer }",
    );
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
