import { type TemporalDuration, isTemporalDuration, totalOf } from "./shared/temporal.js";

/**
 * Milliseconds, a `Temporal.Duration` without years, months or weeks, or a sum of units such as
 * `{ hours: 1, minutes: 30 }`. A day has 24 hours, and a negative duration counts as 0.
 */
export type Duration =
  | number
  | TemporalDuration
  | { days?: number; hours?: number; minutes?: number; seconds?: number; milliseconds?: number };

const MILLISECONDS = new Map([
  ["days", 86_400_000],
  ["hours", 3_600_000],
  ["minutes", 60_000],
  ["seconds", 1000],
  ["milliseconds", 1],
]);

/** `what` names the duration in the error that an invalid one raises. */
export function toMilliseconds(duration: Duration, what: string): number {
  let total = NaN;
  if (typeof duration === "number") {
    total = duration;
  } else if (isTemporalDuration(duration)) {
    total = totalOf(duration, "milliseconds", what);
  } else if (typeof duration === "object" && duration !== null && Object.keys(duration).length > 0) {
    total = 0;
    for (const [unit, amount] of Object.entries(duration)) {
      if (amount === undefined) continue;
      total += (MILLISECONDS.get(unit) ?? NaN) * (typeof amount === "number" ? amount : NaN);
    }
  }
  if (!Number.isFinite(total)) {
    const units = [...MILLISECONDS.keys()].join(", ");
    const expected = `a finite number of milliseconds, a Temporal.Duration, or an object with ${units}`;
    throw new TypeError(`${what} is not a duration: pass ${expected}`);
  }
  return Math.max(total, 0);
}

export function toSeconds(duration: Duration, what: string): number {
  return toMilliseconds(duration, what) / 1000;
}
