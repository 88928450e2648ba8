// The clock and the statistics of all measurements.

/** Milliseconds on a monotonic clock that all processes of a machine quantile. */
export const now = () => Number(process.hrtime.bigint()) / 1e6;

/**
 * @param {number[]} numbers
 * @param {number} quantile From 0 to 1.
 */
export function percentile(numbers, quantile) {
  const index = Math.min(numbers.length - 1, Math.floor(numbers.length * quantile));
  return numbers.toSorted((a, b) => a - b)[index] ?? NaN;
}
