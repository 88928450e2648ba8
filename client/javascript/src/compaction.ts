// Compaction by key.

import { checkMembers, checkText, inUnits } from "./input.js";
import type { Json } from "./json.js";
import { SeqNum } from "./seq-num.js";
import type { TemporalDuration } from "./shared/temporal.js";

/** The policy of a compacted color, which keeps only the last record of each key. Omitted settings have defaults. */
export interface Compaction<Time = number | bigint> {
  /** The header that has a record's key: `key`. */
  keyHeader?: string | undefined;
  /** The header that makes a record with an empty payload delete its key: `tombstone`. */
  tombstoneHeader?: string | undefined;
  /** How long a tombstone stays after the earlier records of its key are gone: a day. */
  deleteRetentionMs?: Time | undefined;
  /** How long every record stays: 0. */
  minLagMs?: Time | undefined;
  /** How long new records may wait for a compaction. */
  maxLagMs?: Time | undefined;
  /** The share of new bytes at which a busy color is compacted: 50. */
  dirtyPercent?: number | undefined;
}

/** A policy to set. Its times may be durations. */
export type NewCompaction = Compaction<number | bigint | TemporalDuration>;

const JSON_NAMES = {
  keyHeader: "key_header",
  tombstoneHeader: "tombstone_header",
  deleteRetentionMs: "delete_retention_ms",
  minLagMs: "min_lag_ms",
  maxLagMs: "max_lag_ms",
  dirtyPercent: "dirty_percent",
} as const;
const SETTINGS = Object.keys(JSON_NAMES) as (keyof Compaction)[];

function encodeSetting(name: string, given: unknown): string {
  if (name.endsWith("Header")) return JSON.stringify(checkText(given as string, `the option '${name}'`));
  const value = name.endsWith("Ms") ? inUnits(given, "milliseconds", name) : given;
  if ((typeof value === "bigint" || Number.isInteger(value)) && Number(value) >= 0) return String(value);
  throw new RangeError(`the option '${name}' is ${String(value)}: pass an integer of 0 or more`);
}

export function encodeCompaction(policy: NewCompaction | null): string {
  if (policy === null) return "null";
  checkMembers(policy, SETTINGS, "compaction");
  const given = SETTINGS.filter((name) => policy[name] !== undefined);
  return `{${given.map((name) => `"${JSON_NAMES[name]}":${encodeSetting(name, policy[name])}`).join(",")}}`;
}

export function decodeCompaction(json: Json): Compaction {
  return Object.fromEntries(SETTINGS.map((name) => [name, json[JSON_NAMES[name]] ?? undefined]));
}

/** How far a color's tombstones may have been removed. It changes before each such removal. */
export class TombstoneHorizon {
  readonly below: SeqNum;
  readonly #version: bigint;

  /** Reads the text of `toString`. */
  constructor(text = "0.0@0") {
    const [, below, version] = /^(.+)@(\d+)$/.exec(text) ?? [];
    if (!below || !version) throw new TypeError(`'${text}' is not a tombstone horizon: expected NUMBER@VERSION`);
    this.below = SeqNum.parse(below);
    this.#version = BigInt(version);
  }

  /** Whether a reader may have missed a deletion. It got `before`, read from `from` on, and then got this horizon. */
  hasOvertaken(before: TombstoneHorizon, from: SeqNum | string): boolean {
    return String(this) !== String(before) && (this.below.compare(from) > 0 || this.#version <= before.#version);
  }

  toString(): string {
    return `${this.below}@${this.#version}`;
  }

  toJSON(): string {
    return this.toString();
  }
}
