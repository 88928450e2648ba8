import { INEXACT, markInexact } from "./shared/inexact.js";

/** A parsed response. Its decoder runs where an exception means that the answer is not FlexLog's. */
export type Json = any;

/** Like `JSON.parse`, but an integer that a number cannot hold becomes a bigint. */
export function parseJson(text: string): unknown {
  const marked = markInexact(text);
  if (marked === text) return JSON.parse(text);
  return JSON.parse(marked, (_key, value: Json) => {
    const literal: string | undefined = value?.[INEXACT];
    if (literal === undefined) return value;
    if (/^-?\d+$/.test(literal)) return BigInt(literal);
    throw new RangeError(`JavaScript cannot hold the number ${literal.slice(0, 50)}: parse the text with a library`);
  });
}
