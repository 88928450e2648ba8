// Runs all measurements in turn, repeatedly, and prints their medians and ranges as Markdown. `run` has the options.

import { parseArgs } from "node:util";
import { catchUp } from "./catch-up.js";
import { latency } from "./latency.js";
import { packageBytes } from "./package.js";
import { percentile } from "./numbers.js";
import { state } from "./state.js";

const { values } = parseArgs({
  options: {
    runs: { type: "string", default: "5" },
    size: { type: "string", default: "100000" },
    edits: { type: "string", default: "1000" },
    only: { type: "string", default: "latency,text,map,catch-up,package" },
  },
});
const runs = Number(values.runs);
const size = Number(values.size);
const edits = Number(values.edits);
const only = values.only.split(",");
if (![runs, size, edits].every((number) => Number.isInteger(number) && number > 0)) {
  throw new Error("--runs, --size and --edits must be positive integers");
}

const PEERS = /** @type {const} */ (["flexlog", "yjs", "automerge", "loro"]);
/** @typedef {typeof PEERS[number]} Peer */

/** @type {Map<string, Partial<Record<Peer, number[]>>>} */
const rows = new Map();

/**
 * @param {string} scenario
 * @param {Peer} peer
 * @param {Record<string, number>} results
 */
function record(scenario, peer, results) {
  process.stderr.write(`${scenario}, ${peer}: ${JSON.stringify(results)}\n`);
  for (const [measure, result] of Object.entries(results)) {
    const row = rows.get(`${scenario}: ${measure}`) ?? {};
    (row[peer] ??= []).push(result);
    rows.set(`${scenario}: ${measure}`, row);
  }
}

for (let run = 0; run < runs; run += 1) {
  if (only.includes("latency")) {
    for (const peer of PEERS) record("edit to event", peer, await latency(peer, edits, 1));
    record("edit to event, across two sites", "flexlog", await latency("flexlog", edits, 2));
  }
  if (only.includes("text")) {
    for (const peer of PEERS) record(`text of ${size} edits`, peer, await state(peer, "text", size));
  }
  if (only.includes("map")) {
    for (const peer of PEERS) record(`map of ${size} entries`, peer, await state(peer, "map", size));
    record(`the same as ${size} objects`, "flexlog", await state("flexlog", "objects", size));
  }
  if (only.includes("catch-up")) {
    record(`one missed put into a map of ${size} entries`, "flexlog", await catchUp(size));
  }
}
if (only.includes("package")) {
  for (const peer of PEERS) record("package", peer, { "minified and gzipped, kB": (await packageBytes(peer)) / 1e3 });
  record("package with Yjs", "flexlog", { "minified and gzipped, kB": (await packageBytes("flexlog with Yjs")) / 1e3 });
}

/** @param {number[] | undefined} results */
function cell(results) {
  if (!results) return "";
  const [low, median, high] = [0, 0.5, 1].map((quantile) => Number(percentile(results, quantile).toPrecision(3)));
  return low === high ? String(median) : `${median} (${low}–${high})`;
}

const lines = [["", "flexlog-cache", "Yjs", "Automerge", "Loro"], ["-", ...PEERS.map(() => "-:")]];
for (const [name, row] of rows) lines.push([name, ...PEERS.map((peer) => cell(row[peer]))]);
process.stdout.write(lines.map((line) => `| ${line.join(" | ")} |\n`).join(""));
