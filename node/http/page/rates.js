// Turns counters into rates. A process keeps the history of its own counters. The cluster's history is sampled here
// from each status, since otherwise every process would have to poll all others.

import { chart, SPAN_SECONDS } from "./chart.js";
import { h } from "./dom.js";
import { compact, latency, size } from "./format.js";

/** @import { Sample, Status } from "./types.js" */

const GAP_SECONDS = 20;

/** @type {{ at: number, appends: number, granted: number, answered: string, micros?: number | null }[]} */
let noted = [];

const perSecond = (/** @type {number} */ value) => `${compact(value)}/s`;

/**
 * How much one counter grew for each unit that another did, from each sample to the next.
 * @template {{ age: number, answered?: string }} S
 * @param {S[]} samples oldest first
 * @param {(sample: S) => number} counter
 * @param {(sample: S) => number} unit seconds, unless given
 * @param {number} gap samples that are so many seconds apart give no value
 */
function growth(samples, counter, unit = (sample) => -sample.age, gap = GAP_SECONDS) {
  return samples.flatMap((sample, index) => {
    const before = samples[index - 1];
    if (!before || sample.age > SPAN_SECONDS) return [];
    const [more, units] = [counter(sample) - counter(before), unit(sample) - unit(before)];
    // A sum jumps when a process leaves or joins it, and falls when one starts again.
    const isKnown = more >= 0 && units > 0 && before.answered === sample.answered && before.age - sample.age < gap;
    return { age: sample.age, value: isKnown ? more / units : null };
  });
}

/** @param {Status} status */
export function note(status) {
  const at = Date.now() / 1000;
  const granted = status.positions.reduce((sum, position) => sum + (position.granted ?? 0), 0);
  const answered = status.processes.filter((process) => !process.away).map((process) => process.name).join();
  const sample = { at, appends: status.appends, granted, answered, micros: status.load?.append_micros };
  noted = [...noted.filter((old) => at - old.at < SPAN_SECONDS + GAP_SECONDS), sample];
}

export function clusterRates() {
  const samples = noted.map((sample) => ({ ...sample, age: Date.now() / 1000 - sample.at }));
  const latencies = samples
    .filter(({ age }) => age <= SPAN_SECONDS)
    .map(({ age, micros }) => ({ age, value: micros == null ? null : micros / 1e6 }));
  return h(
    "div",
    { class: "charts" },
    chart({ title: "Appends", hue: 4, format: perSecond }, growth(samples, (it) => it.appends)),
    chart({ title: "Numbers granted", hue: 5, format: perSecond }, growth(samples, (it) => it.granted)),
    samples.some((it) => it.micros !== undefined) && chart({ title: "Append latency of the slowest shard", hue: 3, format: latency }, latencies),
  );
}

/** @param {Sample[]} samples */
export function ownRates(samples) {
  // Only some appends are timed, so at a low rate many samples have none.
  const withTimes = samples.filter((sample, index) => sample.timed !== samples[index - 1]?.timed);
  const timed = growth(withTimes, (it) => it.timed_seconds, (it) => it.timed, Infinity);
  return h(
    "div",
    { class: "charts" },
    chart({ title: "Records appended", hue: 0, format: perSecond }, growth(samples, (it) => it.records)),
    chart({ title: "Bytes appended", hue: 1, format: (value) => `${size(value)}/s` }, growth(samples, (it) => it.bytes)),
    chart({ title: "Reads and deliveries", hue: 2, format: perSecond }, growth(samples, (it) => it.reads)),
    chart({ title: "Mean append latency", hue: 3, format: latency }, timed),
  );
}
