// Records and batches, and their JSON.

import { type Bytes, type Data, type JsonBytes, decodeBytes, isData, toBytes, toTags } from "./bytes.js";
import { type Header, type NewHeaders, decodeHeaders, encodeHeaders } from "./headers.js";
import { checkMembers, checkTraceparent, listOf, typeOf } from "./input.js";
import { type Json, parseJson } from "./json.js";
import { SeqNum } from "./seq-num.js";

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** A record of a batch that has tags, headers or a trace context of its own. */
export interface NewRecord {
  data: Data;
  tags?: readonly Data[] | undefined;
  headers?: NewHeaders | undefined;
  traceparent?: string | undefined;
}

/** A `LogRecord` is appended with its payload, tags, headers and trace context. */
export type Batch = Iterable<Data | NewRecord | LogRecord> & object;

/** A record of the log. */
export class LogRecord {
  readonly number: SeqNum;
  readonly data: Bytes;
  /** Each is a string if it is printable text, and otherwise bytes. */
  readonly tags: readonly (string | Bytes)[];
  /** In the order in which they were given. */
  readonly headers: readonly Header[];
  /** Its writer's time, if that is known. A batch that has this record keeps it. */
  readonly time: Date | undefined;
  /** The W3C trace context of its append. */
  readonly traceparent: string | undefined;
  /** `time` has only milliseconds. */
  readonly #exactTime: string | undefined;

  /** @internal */
  static exactTimeOf(record: LogRecord): string | undefined {
    return record.#exactTime;
  }

  /** @internal */
  constructor(json: Json) {
    this.number = SeqNum.parse(json.number);
    this.data = decodeBytes(json.data);
    this.tags = json.tags.map((tag: JsonBytes) => (typeof tag === "string" ? tag : decodeBytes(tag)));
    this.headers = decodeHeaders(json.headers);
    this.time = decodeTime(json.time);
    this.traceparent = json.traceparent;
    this.#exactTime = json.time ?? undefined;
  }

  /** The value of the last header with this name, if there is one. */
  header(name: string): Bytes | null | undefined {
    return new Map(this.headers).get(name);
  }

  /** The payload as UTF-8. Throws a `TypeError` for other bytes. */
  get text(): string {
    try {
      return decoder.decode(this.data);
    } catch (cause) {
      throw new TypeError(`the payload of record ${this.number} is not UTF-8: use its bytes in 'data'`, { cause });
    }
  }

  /** The payload as JSON. An integer that a number cannot hold, such as a 64-bit id, becomes a bigint. */
  json(): unknown {
    return parseJson(this.text);
  }
}

export function decodeTime(text: string | null): Date | undefined {
  return text === null ? undefined : new Date(text);
}

function encodeRecord(record: Data | NewRecord | LogRecord, sharedHeaders: object[]): object {
  if (isData(record)) return encodeRecord({ data: record }, sharedHeaders);
  if (typeOf(record) !== "Object" || !("data" in record)) {
    const expected = "a string, as from JSON.stringify, bytes, or { data, tags }";
    throw new TypeError(`a record of the batch is of type ${typeOf(record)} and has no 'data': pass ${expected}`);
  }
  if (!(record instanceof LogRecord)) checkMembers(record, ["data", "tags", "headers", "traceparent"], "a record");
  return {
    data: { base64: toBytes(record.data, "a payload").toBase64() },
    tags: toTags(record.tags).map((tag) => ({ base64: tag.toBase64() })),
    headers: [...encodeHeaders(record.headers), ...sharedHeaders],
    traceparent: checkTraceparent(record.traceparent),
    time: record instanceof LogRecord ? LogRecord.exactTimeOf(record) : undefined,
  };
}

/** Each record gets `headers` after its own. */
export function encodeBatch(batch: Batch, headers?: NewHeaders): object[] {
  const sharedHeaders = encodeHeaders(headers);
  return listOf(batch, "a batch").map((record) => encodeRecord(record, sharedHeaders));
}

/** The numbers of an appended batch. */
export function decodeNumbers({ first, count }: Json): SeqNum[] {
  const { epoch, counter } = SeqNum.parse(first);
  return Array.from({ length: count }, (_, index) => new SeqNum(epoch, counter + index));
}
