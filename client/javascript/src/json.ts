import { inexactSource, mayHaveInexact } from "./shared/numbers.js";

/** A parsed response. Its decoder runs where an exception means that the answer is not FlexLog's. */
export type Json = any;

/** Like `JSON.parse`, but an integer that a number cannot hold becomes a bigint. */
export function parseJson(text: string): unknown {
  if (!mayHaveInexact(text)) return JSON.parse(text);
  return JSON.parse(text, (_key, value: unknown, context) => {
    const literal = inexactSource(value, context);
    if (literal === undefined) return value;
    if (/^-?\d+$/.test(literal)) return BigInt(literal);
    throw new RangeError(`JavaScript cannot hold the number ${literal.slice(0, 50)}: parse the text with a library`);
  });
}
