// Numbers of JSON that JavaScript would change, such as 64-bit ids.

/** What `JSON.parse` tells its reviver. Only a primitive value has a source text. */
export interface ReviverContext {
  source?: string;
}

/** Whether a JSON text could have such a number. That is rare, and a reviver makes parsing several times slower. */
export function mayHaveInexact(json: string): boolean {
  return /(?:^|[:,[])\s*-?(?:\d{16}|[\d.]+[eE]\+?\d{3})/.test(json);
}

/** The source text of a revived value, if that is a number which parsing has changed. A fraction may be rounded. */
export function inexactSource(value: unknown, { source = "" }: ReviverContext): string | undefined {
  if (typeof value !== "number" || Number.isSafeInteger(value)) return undefined;
  if (!Number.isFinite(value)) return source;
  const isExact = /[.eE]/.test(source) || String(value) === source || BigInt(value) === BigInt(source);
  return isExact ? undefined : source;
}
