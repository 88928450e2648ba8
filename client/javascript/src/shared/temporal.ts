// `Temporal.Duration`, without the global `Temporal`: workerd lacks it, and a polyfill has a class of its own.

/** A `Temporal.Duration` without years, months or weeks. A day has 24 hours. */
export interface TemporalDuration {
  readonly [Symbol.toStringTag]: "Temporal.Duration";
  readonly years: number;
  readonly months: number;
  readonly weeks: number;
  total(unit: "seconds" | "milliseconds"): number;
}

export function isTemporalDuration(value: unknown): value is TemporalDuration {
  return (value as Partial<TemporalDuration> | null | undefined)?.[Symbol.toStringTag] === "Temporal.Duration";
}

/** The duration's length in a unit. `what` names it in the error for a length that depends on the calendar. */
export function totalOf(duration: TemporalDuration, unit: "seconds" | "milliseconds", what: string): number {
  if (duration.years === 0 && duration.months === 0 && duration.weeks === 0) return duration.total(unit);
  const why = "years, months and weeks have no fixed length";
  throw new RangeError(`${what} is ${String(duration)}, but ${why}: give it in days or smaller units`);
}
