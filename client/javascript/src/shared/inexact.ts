// Finds the numbers of a JSON text that `JSON.parse` would round.

const LONG_NUMBER = /(?:^|[:,[])\s*-?(?:\d{16}|[\d.]+[eE]\+?\d{3})/;
/** The only key of a marker. Its value is the text of the number. */
export const INEXACT = "\u0000flexlog.inexact";

function isExact(literal: string): boolean {
  const number = Number(literal);
  if (!Number.isFinite(number)) return false;
  if (Number.isSafeInteger(number) || /[.eE]/.test(literal)) return true;
  return String(number) === literal || BigInt(number) === BigInt(literal);
}

/** Replaces each number that JavaScript would change, such as a 64-bit id, with a marker: see {@link INEXACT}. */
export function markInexact(json: string): string {
  if (!LONG_NUMBER.test(json)) return json;
  let isInString = false;
  // Strings are tracked by their quotes, because a pattern for a whole string overflows the stack on a long one.
  return json.replace(/\\.|"|-?\d+(?:\.\d+)?(?:[eE][+-]?\d+)?/g, (token) => {
    if (token === '"') isInString = !isInString;
    if (isInString || token === '"' || token.startsWith("\\") || isExact(token)) return token;
    return JSON.stringify({ [INEXACT]: token });
  });
}
