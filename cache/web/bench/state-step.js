// `state-step.js make|load TASK` prints its measurements. A text gets single letters at random positions, one per
// transaction; a map gets its entries in as few transactions as the limits allow.

import assert from "node:assert/strict";
import fs from "node:fs";
import v8 from "node:v8";
import { now } from "./numbers.js";
import { stores } from "./stores.js";

/** @type {import("./state.js").Task} */
const task = JSON.parse(process.argv[3] ?? "");
const store = await stores[task.peer](task);

/** Yields positions and letters. Mulberry32 with a fixed seed gives every library the same positions. */
function* letters() {
  let seed = 7;
  for (let index = 0; index < task.size; index += 1) {
    seed += 0x6d2b79f5;
    let mixed = seed;
    mixed = Math.imul(mixed ^ (mixed >>> 15), mixed | 1);
    mixed ^= mixed + Math.imul(mixed ^ (mixed >>> 7), mixed | 61);
    const fraction = ((mixed ^ (mixed >>> 14)) >>> 0) / 2 ** 32;
    yield /** @type {const} */ ([Math.floor(fraction * (index + 1)), String.fromCharCode(97 + (index % 26))]);
  }
}

function* entries() {
  for (let index = 0; index < task.size; index += 1) yield /** @type {const} */ ([`key${index}`, `value${index}`]);
}

function memory() {
  globalThis.gc?.();
  globalThis.gc?.();
  return process.memoryUsage().rss / 1e6;
}

async function make() {
  await store.begin?.();
  const startedAt = now();
  if (task.shape === "text") store.write(letters());
  else store.put(entries());
  const madeAt = now();
  let saves = await store.save();
  const savedAt = now();
  saves = (await store.settle?.()) ?? saves;
  fs.writeFileSync(task.file, v8.serialize(saves));
  const bytes = saves.reduce((sum, save) => sum + save.length, 0);
  return { "make, ms": madeAt - startedAt, "save, ms": savedAt - madeAt, "stored, MB": bytes / 1e6 };
}

async function load() {
  const before = memory();
  const saves = v8.deserialize(fs.readFileSync(task.file));
  const startedAt = now();
  assert.equal(await store.load(saves), task.size);
  return { "load and read, ms": now() - startedAt, "memory when loaded, MB": memory() - before };
}

process.stdout.write(JSON.stringify(await (process.argv[2] === "make" ? make() : load())), () => process.exit());
