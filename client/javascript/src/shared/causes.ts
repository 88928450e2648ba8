function causesOf(error: Error): Error[] {
  const causes: unknown[] = error instanceof AggregateError ? error.errors : [error.cause];
  return causes.flatMap((cause) => {
    if (cause instanceof AggregateError) return cause.errors.filter((each) => each instanceof Error);
    return cause instanceof Error ? [cause] : [];
  });
}

/** The message of anything that was thrown, with those of its causes: `fetch` only says "fetch failed" itself. */
export function messageOf(error: unknown): string {
  try {
    if (!(error instanceof Error)) return typeof error === "object" ? JSON.stringify(error) : String(error);
    const message = String(error.message || error.name);
    const causes = causesOf(error).map((cause) => cause.message || cause.name);
    return causes.length > 0 ? `${message}: ${causes.join("; ")}` : message;
  } catch {
    return "an error that cannot be printed";
  }
}
