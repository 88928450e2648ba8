// What paging and following have in common: where they begin, and noticing trimmed records.

import { type Data, optionalTag } from "./bytes.js";
import type { Connection } from "./connection.js";
import { failure } from "./errors.js";
import { type RequestOptions, typeOf } from "./input.js";
import { type SeqNum, optionalSeqNum } from "./seq-num.js";

export interface ReadOptions extends RequestOptions {
  /** The first number, or a time for the first record of that time or later. By default the first that is left. */
  from?: SeqNum | string | Date | undefined;
  /** Only the records with this tag. */
  tag?: Data | undefined;
  /** Skips records that were trimmed before they were read, instead of throwing `Trimmed`. */
  skipTrimmed?: boolean | undefined;
}

export const READ_OPTIONS = ["from", "tag", "skipTrimmed", "signal"] as const;

/** A color, and the way to it. */
export interface Source {
  connection: Connection;
  name: string;
  path: string;
  /** The parameters of each request for records or the tail. */
  isolation: { committed?: true; uncommitted?: true };
}

/** The parameters of a reader's first request. */
export function firstQuery({ from, tag }: ReadOptions) {
  const isTime = typeOf(from) === "Date";
  if (isTime && Number.isNaN(Number(from)))
    throw new RangeError("the option 'from' is an invalid Date: check its text");
  return {
    from: isTime ? undefined : optionalSeqNum(from as SeqNum | string | undefined),
    since: isTime ? (from as Date).toISOString() : undefined,
    tag: optionalTag(tag),
  };
}

/** Throws if a trim up to `point` has removed records of a reader that needs all from `wanted` on. */
export function checkNothingMissed({ name }: Source, wanted: SeqNum | undefined, point: SeqNum): void {
  if (wanted === undefined || wanted > point) return;
  const detail = `'${name}' was trimmed up to ${point} before it was read from ${wanted}`;
  const step = `Continue from ${point.next()}, or pass skipTrimmed: true`;
  throw failure("trimmed", detail, step, { trimmed: String(point) });
}
