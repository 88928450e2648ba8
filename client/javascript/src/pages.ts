// Reads a range of a color, page by page.

import { InvalidRequest, failure } from "./errors.js";
import type { Json } from "./json.js";
import { ReadEnd } from "./read-end.js";
import { type ReadOptions, type Source, checkNothingMissed, firstQuery } from "./reading.js";
import { LogRecord } from "./records.js";
import { type ApiRequest, ClusterCheck } from "./request.js";
import { SeqNum, decodeSeqNum, optionalSeqNum } from "./seq-num.js";

const PAGE_RECORDS = 1000;

export interface RecordsOptions extends ReadOptions {
  /** The last number. */
  to?: SeqNum | string | undefined;
}

interface Page {
  records: LogRecord[];
  /** Where the next page begins, if there is one. */
  next: SeqNum | undefined;
  trimmed: SeqNum | undefined;
}

export function decodePage(json: Json): Page {
  return {
    records: json.records.map((record: Json) => new LogRecord(record)),
    next: json.more ? decodeSeqNum(json.next) : undefined,
    trimmed: decodeSeqNum(json.trimmed),
  };
}

export class Pager {
  readonly #source: Source;
  readonly #options: RecordsOptions;
  readonly #cluster = new ClusterCheck();
  readonly #query: ReturnType<typeof firstQuery> & { to: SeqNum | undefined; limit: number };
  #signal: AbortSignal | undefined;

  constructor(source: Source, options: RecordsOptions) {
    this.#source = source;
    this.#options = options;
    this.#query = { ...firstQuery(options), to: optionalSeqNum(options.to), limit: PAGE_RECORDS, ...source.isolation };
  }

  async *records(signal: AbortSignal): AsyncGenerator<LogRecord, void> {
    this.#signal = signal;
    let query = this.#query;
    let end: ReadEnd | undefined;
    let colorId: string | undefined;
    let previous: SeqNum | undefined;
    for (;;) {
      const { records, next, trimmed } = await this.#get("/records", query, decodePage);
      if (trimmed && !this.#options.skipTrimmed) checkNothingMissed(this.#source, query.from, trimmed);
      if (next && end === undefined) {
        const tail = await this.#get("/tail", this.#source.isolation, (json) => SeqNum.parse(json.tail));
        const color = await this.#color();
        colorId = color?.id;
        end = new ReadEnd(tail, color, query.to);
        // The page must not be older than the stats.
        if (color?.compaction) continue;
      }
      if (previous && colorId && !records[0]?.number.equals(previous.next())) {
        await this.#checkNotReplaced(colorId, previous);
      }
      for (const record of records) {
        if (end && record.number >= end.number && !(await this.#advance(end, record.number))) return;
        end?.onRecord(record.number);
        signal.throwIfAborted();
        previous = record.number;
        yield record;
      }
      // Without `to`, the last page has reached the current tail.
      if (next === undefined && !(query.to && end && (await this.#advance(end, end.number)))) return;
      query = { ...query, from: next ?? previous?.next() ?? query.from, since: undefined };
    }
  }

  /** Moves the end past `number`, if compaction requires that. */
  async #advance(end: ReadEnd, number: SeqNum): Promise<boolean> {
    while (number >= end.number) {
      if (!end.hasGap || !end.advance(await this.#color())) return false;
    }
    return true;
  }

  /** Throws if the gap after the record `previous` hides deleted records. */
  async #checkNotReplaced(colorId: string, previous: SeqNum): Promise<void> {
    const { records, trimmed } = await this.#get("/records", { from: previous, to: previous, limit: 1 }, decodePage);
    // Neither sign is enough: a trim of its tag also removes the record, and a move also changes the id.
    if (records.length > 0 || trimmed || (await this.#color())?.id === colorId) return;
    const detail = `'${this.#source.name}' was deleted and created again while it was read`;
    throw failure("no_such_color", detail, "Read the new color from its start");
  }

  async #color(): Promise<Json | undefined> {
    try {
      return await this.#get("", {}, (json) => json);
    } catch (error) {
      // Replicas of the first release have no stats, which this route includes.
      if (error instanceof InvalidRequest && error.code === "unsupported") return undefined;
      throw error;
    }
  }

  #get<T>(route: string, query: ApiRequest["query"], decode: (json: Json) => T): Promise<T> {
    const { connection, path } = this.#source;
    const signal = this.#signal;
    return connection.call({ method: "GET", path: path + route, query, cluster: this.#cluster, signal }, decode);
  }
}
