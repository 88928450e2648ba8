// Descriptions and settings of colors, and their JSON.

import { type Compaction, type NewCompaction, decodeCompaction, encodeCompaction } from "./compaction.js";
import { type RequestOptions, checkText, entriesOf, inUnits } from "./input.js";
import type { Json } from "./json.js";
import { decodeTime } from "./records.js";
import { SeqNum, decodeSeqNum } from "./seq-num.js";
import type { TemporalDuration } from "./shared/temporal.js";

/** What a color holds, without what is trimmed. */
export interface Stats {
  count: number;
  bytes: number;
  first: SeqNum | undefined;
  last: SeqNum | undefined;
  firstTime: Date | undefined;
  lastTime: Date | undefined;
  /** The next number. */
  tail: SeqNum;
}

/** The values of a color's labels, by their names. */
export type Labels = Readonly<Record<string, string>>;

/** Where a color is, and how long its records are kept. A bound is a bigint only if a number cannot hold it. */
export interface Color {
  name: string;
  owner: string;
  shards: number[];
  maxAgeSeconds: number | bigint | undefined;
  maxBytes: number | bigint | undefined;
  /** Absent if it has none. */
  labels?: Labels;
  /** Absent unless it is compacted. */
  compaction?: Compaction;
  stats: Stats | undefined;
}

/** Each bound is a positive integer, or null for none. */
export interface RetentionOptions extends RequestOptions {
  maxAgeSeconds?: number | bigint | TemporalDuration | null | undefined;
  maxBytes?: number | bigint | null | undefined;
}

export interface CreateOptions extends RetentionOptions {
  /** The sequencer that orders it. */
  owner?: string | undefined;
  /** Its number of shards. */
  width?: number | undefined;
  labels?: Labels | undefined;
  compaction?: NewCompaction | undefined;
}

/** `JSON.stringify` refuses a bigint, and writes NaN as null, which would remove a bound. */
function encodeInteger(value: number | bigint | null | undefined, option: string): string | undefined {
  if (value === undefined) return undefined;
  if (value === null) return "null";
  if ((typeof value === "bigint" || Number.isInteger(value)) && value > 0) return String(value);
  throw new RangeError(`the option '${option}' is ${String(value)}: pass a positive integer, as a number or a bigint`);
}

/** `JSON.stringify` would drop a label whose value is undefined. */
export function encodeLabels(labels: Labels, what: string): string {
  const entries = entriesOf<string, string>(labels, what);
  for (const [name, value] of entries) checkText(value, `the label '${checkText(name, "the name of a label")}'`);
  return JSON.stringify(Object.fromEntries(entries));
}

export function encodeSettings({ owner, width, labels, compaction, maxAgeSeconds, maxBytes }: CreateOptions): string {
  const members = Object.entries({
    owner: owner === undefined ? undefined : JSON.stringify(checkText(owner, "the option 'owner'")),
    width: encodeInteger(width, "width"),
    labels: labels === undefined ? undefined : encodeLabels(labels, "the option 'labels'"),
    compaction: compaction === undefined ? undefined : encodeCompaction(compaction),
    max_age_secs: encodeInteger(inUnits(maxAgeSeconds, "seconds", "maxAgeSeconds"), "maxAgeSeconds"),
    max_bytes: encodeInteger(maxBytes, "maxBytes"),
  });
  const given = members.filter(([, json]) => json !== undefined);
  return `{${given.map(([name, json]) => `"${name}":${json}`).join(",")}}`;
}

export function decodeStats(json: Json): Stats {
  return {
    count: json.count,
    bytes: json.bytes,
    first: decodeSeqNum(json.first),
    last: decodeSeqNum(json.last),
    firstTime: decodeTime(json.first_time),
    lastTime: decodeTime(json.last_time),
    tail: SeqNum.parse(json.tail),
  };
}

export function decodeColor(json: Json): Color {
  return {
    name: json.name,
    owner: json.owner,
    shards: [...json.shards],
    maxAgeSeconds: json.max_age_secs ?? undefined,
    maxBytes: json.max_bytes ?? undefined,
    ...(json.labels && { labels: json.labels }),
    ...(json.compaction && { compaction: decodeCompaction(json.compaction) }),
    stats: json.stats ? decodeStats(json.stats) : undefined,
  };
}
