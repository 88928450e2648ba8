// Record numbers.

import { typeOf } from "./input.js";

const MAX_PART = 2 ** 32 - 1;

/**
 * A record's number, `epoch.counter`. It has 64 bits, so a JavaScript number cannot hold it.
 *
 * `<` and `>` compare as the log does: 1.9 < 1.10 < 2.0. For equality use {@link equals}, not `===`.
 */
export class SeqNum {
  readonly epoch: number;
  readonly counter: number;

  /** Each part is an integer from 0 to 4294967295. */
  constructor(epoch: number, counter: number) {
    if (![epoch, counter].every((part) => Number.isInteger(part) && part >= 0 && part <= MAX_PART)) {
      throw new RangeError(`${epoch}.${counter} is not a log number: each part is an integer from 0 to ${MAX_PART}`);
    }
    this.epoch = epoch;
    this.counter = counter;
  }

  /** The number that `toString` wrote as this text. */
  static parse(text: string): SeqNum {
    if (typeof text !== "string") {
      throw new TypeError(`a log number cannot be of type ${typeOf(text)}: pass a SeqNum, or a string such as "1.10"`);
    }
    const parts = /^(\d+)\.(\d+)$/.exec(text);
    if (parts === null) throw new TypeError(`'${text}' is not a log number: write it as epoch.counter, such as "3.17"`);
    return new SeqNum(Number(parts[1]), Number(parts[2]));
  }

  /** The smallest number above this one: where to continue reading. It need not name a record. */
  next(): SeqNum {
    return this.counter === MAX_PART ? new SeqNum(this.epoch + 1, 0) : new SeqNum(this.epoch, this.counter + 1);
  }

  /** Negative, zero or positive if this number is below, equal to or above the other. */
  compare(other: SeqNum | string): number {
    const { epoch, counter } = toSeqNum(other);
    return this.epoch - epoch || this.counter - counter;
  }

  equals(other: SeqNum | string): boolean {
    return this.compare(other) === 0;
  }

  toString(): string {
    return `${this.epoch}.${this.counter}`;
  }

  toJSON(): string {
    return this.toString();
  }

  /** @internal A bigint for `<` and `>`, and otherwise the text. */
  [Symbol.toPrimitive](hint: string): bigint | string {
    return hint === "number" ? (BigInt(this.epoch) << 32n) | BigInt(this.counter) : this.toString();
  }

  /** @internal What `console.log` prints in Node.js. */
  [Symbol.for("nodejs.util.inspect.custom")](): string {
    return this.toString();
  }
}

export function toSeqNum(number: SeqNum | string): SeqNum {
  return number instanceof SeqNum ? number : SeqNum.parse(number);
}

export function optionalSeqNum(number: SeqNum | string | undefined): SeqNum | undefined {
  return number === undefined ? undefined : toSeqNum(number);
}

/** A number of a response, which may be null. */
export function decodeSeqNum(text: string | null | undefined): SeqNum | undefined {
  return optionalSeqNum(text ?? undefined);
}
