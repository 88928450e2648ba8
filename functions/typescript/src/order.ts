// Notices that effects of one name have changed places in a replay, before they take each other's results.
//
// An effect's memo begins with its identity: a hash of its `arguments`, or else of its source text. The worker returns
// the first memo with each attempt and the answer. A new build changes the texts too, so only the same identities in
// another order count. Even that is no proof for a new closure, whose variables may have kept their order.
//
// In a loop that awaits each effect, the other effect comes too late. There the proof is a list that the call has
// received: one of its items gives the present arguments, another gives the first ones, and the function goes on to
// act on the present item.

import type { Effect } from "./effect.js";
import { isContainer, isPlain } from "./json.js";
import { fnv1a } from "./random.js";
import { isStandIn } from "./recorded.js";

const MAX_RECEIVED = 64;
/** Arguments with a fresh token differ for every effect, and must not make a run quadratic. */
const MAX_COMPARISONS = 100_000;

/** The strings and numbers in a value, by their paths. */
type Leaves = Map<string, unknown>;

export const identityOf = (text: string) => fnv1a(text).toString(36);

function membersOf(value: unknown): [key: string, member: unknown][] {
  if (!isContainer(value) || isStandIn(value)) return [];
  if (value instanceof Map || value instanceof Set) return Object.entries([...value]);
  return Array.isArray(value) || isPlain(value) ? Object.entries(value) : [];
}

function leavesOf(value: unknown, leaves: Leaves = new Map(), path = "", seen = new Set<unknown>()): Leaves {
  if (typeof value === "string" || typeof value === "number") return leaves.set(path, value);
  if (seen.has(value)) return leaves;
  seen.add(value);
  for (const [key, member] of membersOf(value)) leavesOf(member, leaves, `${path}.${key}`, seen);
  return leaves;
}

export class Order {
  /** By identity and name: the last operation that has them. */
  readonly #latest = new Map<string, number>();
  /** The identities and names that an operation had in its first run, and lacks now. */
  readonly #lost = new Set<string>();
  /** The input and the first results, from which a function takes what it loops over. */
  readonly #received: unknown[] = [];
  #indexed = 0;
  /** The items of each array and each object in them. */
  readonly #lists: Leaves[][] = [];
  readonly #listed = new Set<unknown>();
  #comparisons = 0;
  /** The values of the items that have got another item's result, each with the effect that gave it. */
  readonly #mistaken = new Map<unknown, Effect>();

  receive(value: unknown): void {
    if (isContainer(value) && this.#received.length < MAX_RECEIVED) this.#received.push(value);
  }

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

  /** The function gets the effect's result. Notes whether that belongs to another item of a received list. */
  onResult(effect: Effect, first: string): void {
    if (effect.identity === first || effect.arguments === undefined) return;
    const given: unknown = JSON.parse(effect.arguments);
    const values = new Set(leavesOf(given).values());
    const shared = (item: Leaves) => [...item.values()].filter((value) => values.has(value)).length;
    for (const items of this.#indexLists()) {
      if ((this.#comparisons += items.length) > MAX_COMPARISONS) return;
      const present = items.reduce((best, item) => (shared(item) > shared(best) ? item : best));
      if (shared(present) === 0) continue;
      for (const other of items) {
        const exchanged = new Map([...present].map(([path, value]) => [value, other.get(path) ?? value]));
        if (identityOf(JSON.stringify(given, (_, value) => exchanged.get(value) ?? value)) !== first) continue;
        // An argument from another array has kept its place, so only something like a host varies.
        const isKept = (value: unknown) =>
          !exchanged.has(value) && typeof value === "string" && this.#listed.has(value);
        if ([...values].some(isKept)) return;
        for (const [value, counterpart] of exchanged) if (value !== counterpart) this.#mistaken.set(value, effect);
        return;
      }
    }
  }

  /** The effect whose wrong result an operation with these values would act on. */
  findMistaken(json: string): Effect | undefined {
    if (this.#mistaken.size === 0) return undefined;
    const values = [...leavesOf(JSON.parse(json)).values()];
    return values.map((value) => this.#mistaken.get(value) ?? this.#mistaken.get(Number(value))).find(Boolean);
  }

  #indexLists(): Leaves[][] {
    // The function may have changed these since, and made a cycle.
    const pending = new Set(this.#received.slice(this.#indexed));
    this.#indexed = this.#received.length;
    for (const value of pending) {
      const members = membersOf(value);
      for (const [, member] of members) if (isContainer(member)) pending.add(member);
      if (members.length < 2) continue;
      // Of an object, a function loops over the keys.
      const isList = Array.isArray(value) || !isPlain(value as object);
      const items = members.map(([key, member]) => leavesOf(isList ? member : key));
      this.#lists.push(items);
      if (isList) for (const item of items) item.forEach((leaf) => this.#listed.add(leaf));
    }
    return this.#lists;
  }
}
