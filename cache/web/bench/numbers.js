// The clock and the statistics of all measurements.

/** Milliseconds, of one clock for all processes of a machine. */
export const now = () => Number(process.hrtime.bigint()) / 1e6;

/**
 * @param {number[]} numbers
 * @param {number} share From 0 to 1.
 */
export function percentile(numbers, share) {
  return numbers.toSorted((a, b) => a - b)[Math.min(numbers.length - 1, Math.floor(numbers.length * share))] ?? NaN;
}
