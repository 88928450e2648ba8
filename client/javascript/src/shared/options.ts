/** Refuses unknown members. Many runtimes check no types, so a misspelled option would otherwise be ignored. */
export function checkOptions(options: unknown, valid: readonly string[], owner: string): void {
  if (options == null) return;
  if (typeof options !== "object" || Array.isArray(options)) {
    throw new TypeError(`the options of ${owner} must be an object with any of: ${valid.join(", ")}`);
  }
  for (const name in options) {
    if (valid.includes(name)) continue;
    throw new TypeError(`the option '${name}' of ${owner} is unknown: expected one of ${valid.join(", ")}`);
  }
}
