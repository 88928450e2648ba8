// Notices that effects of one name have changed places in a replay, before they take each other's results.
//
// The worker returns each effect's first memo with its attempts and its answer. A memo has a hash of the effect's source
// text, and for a sample of effects one of each captured variable. A new build or a fresh token changes those too, so
// only the same hashes in another order count.

import { describeCaptures } from "./closures.js";
import type { Effect } from "./effect.js";
import { fnv1a } from "./random.js";
import { isNode } from "./turns.js";

/** Reading a closure costs more than the rest of a step, so a process does it only so often for each source text. */
const SAMPLES = 256;
const MAX_SOURCES = 4096;
const MAX_VARIABLES = 32;

const sources = new Map<string, { hash: string; samples: number }>();

function hashOf(text: string): string {
  return fnv1a(text).toString(36);
}

function hashCaptures({ code }: Effect): string[] {
  return [...describeCaptures(code).values()].slice(0, MAX_VARIABLES).map(hashOf);
}

export class Order {
  /** By name, and by the hash of a source text: the last operation that has it. */
  readonly #latest = new Map<string, Map<string, number>>();
  /** The hashes and names of source texts that an operation had in its first run, and lacks now. */
  readonly #lost = new Set<string>();
  /** For each variable: the sum of its first hashes less that of its present ones. */
  readonly #balances = new Map<string, number>();

  /** Gives an effect its memo. Says why, if it has changed places. */
  add(op: number, effect: Effect): string | undefined {
    const text = Function.prototype.toString.call(effect.code);
    let source = sources.get(text);
    if (source === undefined) {
      source = { hash: hashOf(text), samples: isNode && sources.size < MAX_SOURCES ? SAMPLES : 0 };
      if (sources.size < MAX_SOURCES) sources.set(text, source);
    }
    effect.memo = source.hash;
    if (source.samples > 0 && effect.arguments === undefined) {
      const captures = hashCaptures(effect);
      source.samples = captures.length > 0 ? source.samples - 1 : 0;
      effect.memo = [source.hash, ...captures].join(" ");
    }
    const { name } = effect;
    this.#latest.set(name, (this.#latest.get(name) ?? new Map<string, number>()).set(source.hash, op));
    return this.#lost.size > 0 && this.#lost.has(`${source.hash} ${name}`) ? reordered(name, "code") : undefined;
  }

  /** Says why, if the effect has changed places. */
  compare(op: number, effect: Effect, firstMemo: string): string | undefined {
    const { name, memo } = effect;
    if (memo === undefined || memo === firstMemo) return undefined;
    // It counts once, although its attempts and its answer all bring the memo.
    effect.memo = firstMemo;
    const [firstSource = "", ...firstCaptures] = firstMemo.split(" ");
    const [source, ...sampled] = memo.split(" ");
    if (source !== firstSource) {
      this.#lost.add(`${firstSource} ${name}`);
      return (this.#latest.get(name)?.get(firstSource) ?? op) > op ? reordered(name, "code") : undefined;
    }
    const captures = sampled.length === 0 && isNode ? hashCaptures(effect) : sampled;
    for (const [index, first] of firstCaptures.entries()) {
      const present = captures[index] ?? first;
      if (present === first) continue;
      const variable = `${source} ${index} ${name}`;
      const balance = (this.#balances.get(variable) ?? 0) + weigh(first) - weigh(present);
      if (balance === 0) return reordered(name, "captured values");
      this.#balances.set(variable, balance);
    }
    return undefined;
  }
}

/** The hashes of consecutive numbers are evenly spaced, so their sums would be equal by chance. */
function weigh(hash: string): number {
  return fnv1a(hash);
}

function reordered(name: string, what: string): string {
  return (
    `the effects '${name}' have their ${what} in another order in a replay, so they would get each other's results: ` +
    "sort what the function loops over, or make random choices in an effect"
  );
}
