// Finds effects of one name and one code that change places between replays, by the variables that they capture.
//
// A counter or a token also differs between replays, so only the same values in another order count.

import type { Effect } from "../effect.js";
import { describeCaptures } from "./closures.js";

/** Of each name and code. Every step replays them all. */
const MAX_EFFECTS = 32;

/** What the effects of one run have captured. */
export class Captures {
  /** By name and code: the number of effects, and the values of each variable in their order. */
  readonly #groups = new Map<string, { name: string; count: number; variables: Map<string, string[]> }>();

  add({ name, code }: Effect): void {
    const key = `${name} ${code}`;
    const group = this.#groups.get(key) ?? { name, count: 0, variables: new Map<string, string[]>() };
    this.#groups.set(key, group);
    if (++group.count > MAX_EFFECTS || this.#groups.size > MAX_EFFECTS) return;
    for (const [variable, text] of describeCaptures(code)) {
      group.variables.set(variable, [...(group.variables.get(variable) ?? []), text]);
    }
  }

  /** Says which effects have changed places since an earlier run. */
  findSwap(earlier: Captures): string | undefined {
    for (const [key, { name, variables }] of this.#groups) {
      for (const [variable, values] of variables) {
        const before = earlier.#groups.get(key)?.variables.get(variable) ?? [];
        const now = values.slice(0, before.length);
        if (now.join() !== before.join() && now.toSorted().join() === before.toSorted().join()) {
          return `its effects '${name}' got the values of '${variable}' in another order in a replay`;
        }
      }
    }
    return undefined;
  }
}
