// Where a reader may stop without lacking a key of a compacted color.
//
// Compaction removes a record only after a later one with its key is committed. So a reader that may have passed a
// removed record reads another round, up to the new tail.

import { failure } from "./errors.js";
import type { Json } from "./json.js";
import { SeqNum } from "./seq-num.js";

/** After this many rounds, a reader is taken to be slower than the writers. */
const MAX_ROUNDS = 8;

/** The end of a read of several pages. Each `color` is the node's description of it, with stats. */
export class ReadEnd {
  /** Exclusive. */
  number: SeqNum;
  readonly #to: SeqNum | undefined;
  /** The stats before the round, which tell old gaps from new ones. */
  #before: Json | undefined;
  #next: SeqNum | undefined;
  #rounds = 0;
  #count = 0;
  #hasGap = false;

  constructor(tail: SeqNum, color: Json | undefined, to: SeqNum | undefined) {
    this.#to = to;
    this.number = this.#beginRound(tail, color);
    // The first record may follow a gap.
    this.#hasGap = this.#before !== undefined;
  }

  #beginRound(tail: SeqNum, color: Json | undefined): SeqNum {
    this.#before = color?.compaction ? color.stats : undefined;
    this.#rounds += 1;
    this.#count = 0;
    this.#hasGap = false;
    const end = this.#before ? endOf(this.#before) : tail;
    return this.#to && this.#to < end ? this.#to.next() : end;
  }

  onRecord(number: SeqNum): void {
    if (this.#next && !this.#next.equals(number)) this.#hasGap = true;
    this.#next = number.next();
    this.#count += 1;
  }

  get hasGap(): boolean {
    return this.#hasGap || !this.#next?.equals(this.number);
  }

  /** Ends a round that has a gap. Returns whether another begins. */
  advance(color: Json | undefined): boolean {
    const before = this.#before;
    if (!color || !(before || color.compaction)) return false;
    const tail = endOf(color.stats);
    if (tail <= this.number) return false;
    // The shards of a wide color count at different moments, so prefer another round.
    const isExact = color.shards.length === 1 || this.#to || this.#rounds > 1;
    // A later round may begin with a page that is older than its stats, so its count proves nothing.
    const hasAll = this.#rounds === 1 && this.#count === before?.count;
    if (before && isExact && (hasAll || absent(color.stats) === absent(before))) return false;
    const detail = `'${color.name}' was compacted while it was read, so keys may be missing`;
    if (this.#to && this.#to < SeqNum.parse(color.stats.last)) {
      throw failure("failed", detail, `Omit the option 'to', or read the rest from ${this.number}`);
    }
    if (this.#rounds === MAX_ROUNDS) throw failure("failed", detail, "Read faster, or give its compaction a minLagMs");
    this.#next = this.number;
    this.number = this.#beginRound(tail, color);
    return true;
  }
}

function endOf(stats: Json): SeqNum {
  return SeqNum.parse(stats.last ?? "0.0").next();
}

/** A value that appends leave unchanged, and removals do not. */
function absent(stats: Json): string {
  const { epoch, counter } = endOf(stats);
  return `${epoch} ${counter - stats.count}`;
}
