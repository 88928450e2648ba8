// A note adds to an effect's result without changing its JSON value, so an earlier SDK reads the value alone.
//
// It is white space after the first bracket: three tabs, and then the bits of its UTF-8, with a tab for 1 and a space for
// 0. A JSON string holds no literal tab, and workers keep a result's text. Stored calls depend on this format.

export const TAG = "$flexlog";
const MARK = "\t\t\t";
/** A note is a JSON array, so its first byte is known. */
const NOTED = /"done":([[{])\t{3}( \t \t\t \t\t[\t ]+)/g;

/** `json` is an array or an object. */
export function addNote(json: string, note: unknown[]): string {
  const bytes = new TextEncoder().encode(JSON.stringify(note));
  const bits = Array.from(bytes, (byte) => byte.toString(2).padStart(8, "0")).join("");
  return json[0] + MARK + bits.replaceAll("0", " ").replaceAll("1", "\t") + json.slice(1);
}

/** Moves the note of each `done` in a line into a member beside it. */
export function revealNotes(line: string): string {
  if (!line.includes(MARK)) return line;
  return line.replace(NOTED, (_, bracket: string, space: string) => {
    const octets = space.replaceAll(" ", "0").replaceAll("\t", "1").match(/.{8}/g) ?? [];
    const note = new TextDecoder().decode(Uint8Array.from(octets, (bits) => Number.parseInt(bits, 2)));
    return `"${TAG}":${JSON.stringify(note)},"done":${bracket}`;
  });
}

/** Puts a revealed note and its value into the envelope of a result. */
export function attachNote(message: { done?: unknown; [TAG]?: unknown }): void {
  const note = message[TAG];
  if (typeof note === "string") message.done = { [TAG]: ["result", { [TAG]: ["noted", message.done, note] }] };
}
