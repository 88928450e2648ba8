const NEWLINE = 10;
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Splits a body into lines. A chunk may end anywhere, also within a character. */
export class LineSplitter {
  readonly #maxBytes: number;
  readonly #refusal: (reason: string) => Error;
  #parts: Uint8Array[] = [];
  #bytes = 0;

  /** `refusal` makes the error for a line that is too long or is not UTF-8. */
  constructor(maxBytes: number, refusal: (reason: string) => Error) {
    this.#maxBytes = maxBytes;
    this.#refusal = refusal;
  }

  get hasPartialLine(): boolean {
    return this.#bytes > 0;
  }

  /** Adds the lines that `chunk` completes to `lines`. */
  split(chunk: Uint8Array, lines: string[]): void {
    let start = 0;
    for (let end = chunk.indexOf(NEWLINE); end >= 0; end = chunk.indexOf(NEWLINE, start)) {
      this.#add(chunk.subarray(start, end));
      lines.push(this.#takeLine());
      start = end + 1;
    }
    if (start < chunk.length) this.#add(chunk.subarray(start));
  }

  #add(part: Uint8Array): void {
    this.#bytes += part.length;
    if (this.#bytes > this.#maxBytes) throw this.#refusal(`a line has more than ${this.#maxBytes >> 20} MiB`);
    this.#parts.push(part);
  }

  #takeLine(): string {
    let [line] = this.#parts;
    if (this.#parts.length > 1) {
      line = new Uint8Array(this.#bytes);
      let offset = 0;
      for (const part of this.#parts) {
        line.set(part, offset);
        offset += part.length;
      }
    }
    this.#parts = [];
    this.#bytes = 0;
    try {
      return decoder.decode(line);
    } catch {
      throw this.#refusal("a line is not UTF-8");
    }
  }
}
