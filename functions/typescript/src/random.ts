// Replays of stored calls depend on every bit of these algorithms, so they must never change.

const encoder = new TextEncoder();

/** The 32-bit FNV-1a hash of a text's UTF-8 bytes. */
export function fnv1a(text: string): number {
  let hash = 0x811c9dc5;
  // Encoding costs far more than hashing, and ASCII needs none.
  let index = 0;
  while (index < text.length && text.charCodeAt(index) < 0x80)
    hash = Math.imul(hash ^ text.charCodeAt(index++), 0x01000193);
  if (index === text.length) return hash >>> 0;
  for (const byte of encoder.encode(text.slice(index))) hash = Math.imul(hash ^ byte, 0x01000193);
  return hash >>> 0;
}

export function hex32(word: number): string {
  return (word >>> 0).toString(16).padStart(8, "0");
}

/** The generator sfc32. It is not cryptographic: whoever knows the seed knows every number. */
export class Random {
  #a: number;
  #b: number;
  #c: number;
  #counter: number;

  constructor(seed: string) {
    this.#a = fnv1a(`a${seed}`);
    this.#b = fnv1a(`b${seed}`);
    this.#c = fnv1a(`c${seed}`);
    this.#counter = fnv1a(`d${seed}`);
    for (let round = 0; round < 15; round++) this.#word();
  }

  #word(): number {
    const word = (this.#a + this.#b + this.#counter) | 0;
    this.#counter = (this.#counter + 1) | 0;
    this.#a = this.#b ^ (this.#b >>> 9);
    this.#b = (this.#c + (this.#c << 3)) | 0;
    this.#c = (((this.#c << 21) | (this.#c >>> 11)) + word) | 0;
    return word >>> 0;
  }

  /** A number in [0, 1) with 53 random bits. */
  fraction(): number {
    return ((this.#word() >>> 5) * 2 ** 26 + (this.#word() >>> 6)) / 2 ** 53;
  }

  /** A UUID of version 4. */
  uuid(): string {
    const first = hex32(this.#word());
    const second = hex32((this.#word() & 0xffff0fff) | 0x4000);
    const third = hex32((this.#word() & 0x3fffffff) | 0x80000000);
    const fourth = hex32(this.#word());
    return `${first}-${second.slice(0, 4)}-${second.slice(4)}-${third.slice(0, 4)}-${third.slice(4)}${fourth}`;
  }
}
