// One color.

import { type Bytes, type Data, optionalTag, toBytes, toTags } from "./bytes.js";
import { interruptible } from "./cancellation.js";
import type { Color, CreateOptions, Labels, RetentionOptions, Stats } from "./colors.js";
import { decodeColor, decodeStats, encodeLabels, encodeSettings } from "./colors.js";
import { type NewCompaction, TombstoneHorizon, encodeCompaction } from "./compaction.js";
import type { Connection } from "./connection.js";
import { type FollowOptions, Follower } from "./follow.js";
import type { NewHeaders } from "./headers.js";
import { type RequestOptions, checkKey, checkMembers, checkText, checkTraceparent, entriesOf } from "./input.js";
import type { Json } from "./json.js";
import { Pager, type RecordsOptions, decodePage } from "./pages.js";
import { randomKey } from "./random.js";
import { READ_OPTIONS, type Source } from "./reading.js";
import { type Batch, LogRecord, decodeNumbers, encodeBatch } from "./records.js";
import type { ApiRequest } from "./request.js";
import { SeqNum, optionalSeqNum, toSeqNum } from "./seq-num.js";

type LastNumber = SeqNum | string | null | undefined;

/** For each tag its last number; null or undefined if it has no record. Binary tags need a `Map`. */
export type LastNumbers = Readonly<Record<string, LastNumber>> | ReadonlyMap<Data, LastNumber>;

export interface AppendOptions extends RequestOptions {
  /** The sub-streams that each record belongs to. */
  tags?: readonly Data[] | undefined;
  /** Names and values beside the payload of each record, after its own. */
  headers?: NewHeaders | undefined;
  /** Appends only if each of these tags has this last number. */
  ifLast?: LastNumbers | undefined;
  /** Appends only if the first record gets this number. */
  ifTail?: SeqNum | string | undefined;
  /** A repetition with this key appends nothing and returns the same numbers, so the client retries a lost answer. */
  idempotencyKey?: string | undefined;
  /** A W3C trace context to keep with the records. */
  traceparent?: string | undefined;
}

export interface TagOptions extends RequestOptions {
  tag?: Data | undefined;
}

const APPEND_OPTIONS = ["tags", "headers", "ifLast", "ifTail", "idempotencyKey", "traceparent", "signal"] as const;
const RETENTION_OPTIONS = ["maxAgeSeconds", "maxBytes", "signal"] as const;

function pathOf(name: string): string {
  // URLs cannot hold the names `.` and `..`, so the API spells them with a space.
  if (/^$|^\.\.? $/.test(checkText(name, "the name of a color"))) {
    throw new TypeError(`a color cannot be named '${name}': choose another name`);
  }
  return `/v1/colors/${encodeURIComponent(name === "." || name === ".." ? `${name} ` : name)}`;
}

function tagConditions(ifLast: LastNumbers = {}): Record<string, Bytes[]> {
  const conditions = { if_none: [] as Bytes[], if_last: [] as Bytes[] };
  for (const [tag, last] of entriesOf(ifLast, "the option 'ifLast'")) {
    const bytes = toBytes(tag, "a tag");
    if (last == null) conditions.if_none.push(bytes);
    else conditions.if_last.push(new Uint8Array([...bytes, ...toBytes(`=${toSeqNum(last)}`, "a number")]));
  }
  return conditions;
}

/** A color: a totally ordered log. `Client.color` returns one. */
export class Log {
  readonly name: string;
  readonly #source: Source;
  readonly #isIdempotent: boolean;

  /** @internal */
  constructor(connection: Connection, name: string, isIdempotent: boolean, isolation: Source["isolation"] = {}) {
    this.name = name;
    this.#source = { connection, name, path: pathOf(name), isolation };
    this.#isIdempotent = isIdempotent;
  }

  /**
   * This color, for also reading the records of open Kafka transactions, which may yet be aborted.
   *
   * Otherwise it ends before the oldest of them, for `read`, `last`, `tail`, `records` and `follow`.
   */
  uncommitted(): Log {
    return new Log(this.#source.connection, this.name, this.#isIdempotent, { uncommitted: true });
  }

  /** This color, for reading only what Kafka's transactions have committed, which is the default. */
  committed(): Log {
    return new Log(this.#source.connection, this.name, this.#isIdempotent, { committed: true });
  }

  /**
   * Appends a record of up to 1 MiB, and returns its number once it is on all replicas.
   *
   * @throws `OutcomeUnknown` if the record may be in the log. After any other error it is not.
   */
  async append(data: Data, options: AppendOptions = {}): Promise<SeqNum> {
    const request = { ...this.#appendRequest("/records", options), body: toBytes(data, "a payload") };
    // A query can hold neither null nor large values.
    if (options.headers !== undefined) return (await this.appendBatch([data], options))[0]!;
    return this.#call(request, (json) => SeqNum.parse(json.number));
  }

  /** Appends up to 4096 records, of 4 MiB together, with consecutive numbers: all of them, or none. */
  async appendBatch(batch: Batch, options: AppendOptions = {}): Promise<SeqNum[]> {
    const request = this.#appendRequest("/batch", options);
    const records = encodeBatch(batch, options.headers);
    if (records.length === 0) return [];
    return this.#call({ ...request, body: JSON.stringify({ records }) }, decodeNumbers);
  }

  #appendRequest(path: string, options: AppendOptions): ApiRequest {
    checkMembers(options, APPEND_OPTIONS, "an append");
    const { tags, ifLast, ifTail, idempotencyKey, traceparent, signal } = options;
    const query = { tag: toTags(tags), if_tail: optionalSeqNum(ifTail), ...tagConditions(ifLast) };
    const key = checkKey(idempotencyKey) ?? (this.#isIdempotent ? randomKey() : undefined);
    const headers = { "idempotency-key": key, traceparent: checkTraceparent(traceparent) };
    return { method: "POST", path, query, headers, isUnsafeToRepeat: key === undefined, signal };
  }

  /** The record with this number. Throws `NoSuchRecord` or `Trimmed` if there is none. */
  async read(number: SeqNum | string, options: RequestOptions = {}): Promise<LogRecord> {
    checkMembers(options, ["signal"], "read");
    const path = `/records/${toSeqNum(number)}`;
    const query = { format: "json", ...this.#source.isolation };
    return this.#call({ method: "GET", path, query, signal: options.signal }, (json) => new LogRecord(json));
  }

  /** The last record of the color, or of a tag. */
  async last(options: TagOptions = {}): Promise<LogRecord | undefined> {
    checkMembers(options, ["tag", "signal"], "last");
    const query = { last: 1, tag: optionalTag(options.tag), ...this.#source.isolation };
    const page = await this.#call({ method: "GET", path: "/records", query, signal: options.signal }, decodePage);
    return page.records[0];
  }

  /** The color's next number: above that of every append that has returned. */
  async tail(options: RequestOptions = {}): Promise<SeqNum> {
    checkMembers(options, ["signal"], "tail");
    const request = { method: "GET", path: "/tail", query: this.#source.isolation, signal: options.signal } as const;
    return this.#call(request, (json) => SeqNum.parse(json.tail));
  }

  /**
   * The records that are there when the iteration begins, in order. If compaction removes some meanwhile, it continues
   * to their replacements, or throws.
   */
  records(options: RecordsOptions = {}): AsyncGenerator<LogRecord, void> {
    checkMembers(options, [...READ_OPTIONS, "to"], "records");
    const pager = new Pager(this.#source, { ...options });
    return interruptible(options.signal, (signal) => pager.records(signal));
  }

  /**
   * Like {@link records}, and then each new record as it arrives, until the client is closed.
   *
   * It connects when the iteration begins. Once it has reached a node it survives any outage, and resumes after its
   * last record: none is missed or repeated.
   */
  follow(options: FollowOptions = {}): AsyncGenerator<LogRecord, void> {
    checkMembers(options, [...READ_OPTIONS, "last", "wait"], "follow");
    const follower = new Follower(this.#source, { ...options });
    return interruptible(options.signal, (signal) => follower.records(signal));
  }

  /** Removes the records up to and including this number; with `tag`, under that tag only. */
  async trim(upto: SeqNum | string, options: TagOptions = {}): Promise<void> {
    checkMembers(options, ["tag", "signal"], "trim");
    const query = { upto: toSeqNum(upto), tag: optionalTag(options.tag) };
    await this.#call({ method: "POST", path: "/trim", query, signal: options.signal }, (json) => {
      SeqNum.parse(json.trimmed);
    });
  }

  /** Where the color is, how long its records are kept, and its stats. */
  async info(options: RequestOptions = {}): Promise<Color> {
    checkMembers(options, ["signal"], "info");
    return this.#call({ method: "GET", path: "", signal: options.signal }, decodeColor);
  }

  /** How many records and bytes it holds, and which are the first and the last. */
  async stats(options: RequestOptions = {}): Promise<Stats> {
    checkMembers(options, ["signal"], "stats");
    return this.#call({ method: "GET", path: "", signal: options.signal }, (json) => decodeStats(json.stats));
  }

  /**
   * Creates the color, unless it exists as asked.
   *
   * With any option, an omitted bound or compaction means none. Without options, any existing color will do.
   */
  async create(options: CreateOptions = {}): Promise<Color> {
    checkMembers(options, ["owner", "width", "labels", "compaction", ...RETENTION_OPTIONS], "create");
    const settings = encodeSettings(options);
    const body = settings === "{}" ? "" : settings;
    return this.#call({ method: "PUT", path: "", body, signal: options.signal }, decodeColor);
  }

  /** Changes how long records are kept. Null removes a bound, and one that is not given stays. */
  async setRetention(options: RetentionOptions): Promise<Color> {
    checkMembers(options, RETENTION_OPTIONS, "setRetention");
    const body = encodeSettings(options);
    return this.#call({ method: "PATCH", path: "", body, signal: options.signal }, decodeColor);
  }

  /** Starts or changes the color's compaction, or ends it for null. It also applies to existing records. */
  async setCompaction(policy: NewCompaction | null, options: RequestOptions = {}): Promise<Color> {
    checkMembers(options, ["signal"], "setCompaction");
    const body = `{"compaction":${encodeCompaction(policy)}}`;
    return this.#call({ method: "PATCH", path: "", body, signal: options.signal }, decodeColor);
  }

  /** How far tombstones may have been removed. A reader gets it before and after reading. */
  async tombstoneHorizon(options: RequestOptions = {}): Promise<TombstoneHorizon> {
    return new TombstoneHorizon((await this.labels(options))["flexlog.tombstone-horizon"]);
  }

  /** The color's labels. */
  async labels(options: RequestOptions = {}): Promise<Labels> {
    return (await this.info(options)).labels ?? {};
  }

  /**
   * Replaces the color's labels if they equal `expected`: a compare-and-set.
   *
   * @throws `ConditionFailed` with the current `labels` if nothing was changed.
   */
  async replaceLabels(expected: Labels, labels: Labels, options: RequestOptions = {}): Promise<void> {
    checkMembers(options, ["signal"], "replaceLabels");
    const body = `{"expected":${encodeLabels(expected, "'expected'")},"labels":${encodeLabels(labels, "'labels'")}}`;
    // A second attempt would fail because of the first.
    const request = { method: "POST", path: "/labels", body, isUnsafeToRepeat: true, signal: options.signal } as const;
    await this.#call(request, (json) => Object.keys(json.labels));
  }

  /** Deletes the color and its records. */
  async delete(options: RequestOptions = {}): Promise<void> {
    checkMembers(options, ["signal"], "delete");
    // A second attempt could delete a new color of this name.
    await this.#call({ method: "DELETE", path: "", isUnsafeToRepeat: true, signal: options.signal }, () => undefined);
  }

  /** Sends a request whose path is relative to the color's. */
  #call<T>(request: ApiRequest, decode: (json: Json) => T): Promise<T> {
    const { connection, path } = this.#source;
    return connection.call({ ...request, path: path + request.path }, decode);
  }
}
