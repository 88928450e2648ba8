// Compares the site's validation and merge with Yjs itself, on seeded histories with every kind of content.
//
// FLEXLOG_MERGE_SEEDS=2000 runs more seeds, and FLEXLOG_MERGE_SEEDS=17..18 only seed 17.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test } from "node:test";
import * as Y from "yjs";
import { Editors, load, Random, snapshot } from "./support/random-edits.js";

const [END = 0, FIRST = 0] = (process.env.FLEXLOG_MERGE_SEEDS ?? "100").split("..").map(Number).toReversed();
const ROUNDS = 3;

/**
 * @param {number} number
 * @returns {number[]}
 */
const varint = (number) => (number < 0x80 ? [number] : [(number & 0x7f) | 0x80, ...varint(number >>> 7)]);

/**
 * Merges as a site does. It throws unless the validation accepts every update.
 *
 * @param {Uint8Array[]} updates
 */
function mergeAtSite(updates) {
  const parts = updates.flatMap((update) => [Buffer.from(varint(update.length)), update]);
  const input = Buffer.concat([Buffer.from(varint(updates.length)), ...parts]);
  const options = { input, maxBuffer: Infinity };
  return new Uint8Array(execFileSync(process.env.FLEXLOG_CACHE_SITE ?? "", ["compact-text"], options));
}

/**
 * Counts the clock ticks of an update that still have content.
 *
 * @param {Uint8Array} update
 */
function liveTicks(update) {
  const items = Y.decodeUpdate(update).structs.filter((it) => it instanceof Y.Item);
  return items.reduce((sum, item) => sum + (item.content instanceof Y.ContentDeleted ? 0 : item.length), 0);
}

/**
 * Yjs itself replaces the lone surrogates in an update that has to wait for a delayed one, so they cannot be compared.
 *
 * @param {unknown} it
 * @returns {unknown}
 */
function wellFormed(it) {
  if (typeof it === "string") return it.toWellFormed();
  return typeof it === "object" && it !== null ? Object.entries(it).map(([key, part]) => [key, wellFormed(part)]) : it;
}

/**
 * @param {number} seed
 * @param {(updates: Uint8Array[]) => Uint8Array} merge
 */
function check(seed, merge) {
  const random = new Random(seed);
  const editors = new Editors(random);
  const hasDelays = seed % 2 === 1;
  /** @param {Uint8Array[]} updates */
  const read = (updates) => (hasDelays ? wellFormed(snapshot(load(updates))) : snapshot(load(updates)));
  /** @type {Uint8Array[]} Every update that the site has received, unmerged. */
  const arrived = [];
  /** @type {Uint8Array[]} */
  let delayed = [];
  /** @type {Uint8Array} */
  let merged = new Uint8Array([0, 0]);
  for (let round = 1; round <= ROUNDS; round += 1) {
    editors.work(10 + random.below(60));
    const fresh = [...delayed, ...editors.updates.splice(0)];
    delayed = hasDelays && round < ROUNDS ? fresh.splice(random.below(fresh.length + 1), 2) : [];
    arrived.push(...fresh);
    const expected = read(arrived);
    assert.deepEqual(read([merged, ...fresh]), expected, `seed ${seed}: updates after a merge`);
    merged = merge(random.shuffled([merged, ...fresh]));
    assert.deepEqual(read([merged]), expected, `seed ${seed}: the merge of round ${round}`);
    // The editors continue, and may undo the deletion of content that the merge has dropped.
    if (delayed.length === 0 && round < ROUNDS) editors.receive(merged);
  }

  const reference = Y.encodeStateAsUpdate(load(arrived));
  assert.equal(liveTicks(merged), liveTicks(reference), `seed ${seed}: all deleted content is dropped`);
  assert.ok(merged.length <= 1.1 * reference.length, `seed ${seed}: ${merged.length} bytes for ${reference.length}`);
}

test("a merged text reads as it does in Yjs, also after later and concurrent updates", () => {
  assert.ok(FIRST < END, "FLEXLOG_MERGE_SEEDS must be a count, or a range such as 17..18");
  for (let seed = FIRST; seed < END; seed += 1) check(seed, mergeAtSite);
});

/** @type {Record<string, (value: any) => unknown>} */
const PLANTED_BUGS = {
  "turns bigints into numbers": (value) => (typeof value === "bigint" ? Number(value) : value),
  "reorders keys": (value) =>
    value?.constructor === Object ? Object.fromEntries(Object.entries(value).toReversed()) : value,
};

for (const [name, change] of Object.entries(PLANTED_BUGS)) {
  test(`the comparison finds a merge that ${name}`, () => {
    /** @param {Uint8Array[]} updates */
    const faultyMerge = (updates) => {
      const doc = load([mergeAtSite(updates)]);
      for (const item of [...doc.store.clients.values()].flat()) {
        if (!(item instanceof Y.Item && item.content instanceof Y.ContentAny)) continue;
        item.content.arr = item.content.arr.map((value) => (Array.isArray(value) ? value.map(change) : change(value)));
      }
      return Y.encodeStateAsUpdate(doc);
    };
    const checkSeeds = () => Array.from({ length: 30 }, (_, seed) => check(seed, faultyMerge));
    assert.throws(checkSeeds, /the merge of round/);
  });
}

test("an undo in an open document restores what a merge has dropped", () => {
  const doc = new Y.Doc();
  /** @type {Uint8Array[]} */
  const updates = [];
  doc.on("update", (update) => updates.push(update));
  const map = doc.getMap("map");
  map.set("note", new Y.Text("dropped by the merge"));
  const undo = new Y.UndoManager(map);
  map.set("note", [1250n]);
  const merged = mergeAtSite(updates.splice(0));
  assert.ok(!Buffer.from(merged).includes("dropped"));

  Y.applyUpdate(doc, merged, "site");
  undo.undo();
  assert.deepEqual(load([merged, ...updates]).getMap("map").toJSON(), { note: "dropped by the merge" });
});

test("a value as deep as Yjs can read is merged unchanged", () => {
  const doc = new Y.Doc();
  const deep = Array.from({ length: 2000 }).reduce((inner) => [inner], 1);
  doc.getText().insertEmbed(0, { deep });
  doc.getArray("array").push([deep]);
  const update = Y.encodeStateAsUpdate(doc);
  assert.deepEqual(mergeAtSite([update]), update);
});
