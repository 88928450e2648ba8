// Follows a color over successive streams, each of which resumes where the previous one ended.

import { pause } from "./cancellation.js";
import { type OpenAnswer, backoff, isNodeFailure } from "./connection.js";
import { FlexLogError, Unauthenticated, errorOf } from "./errors.js";
import { type ServerEvent, eventsOf } from "./events.js";
import { notFlexLog, parseProblem } from "./failures.js";
import { type ReadOptions, type Source, checkNothingMissed, firstQuery } from "./reading.js";
import { LogRecord } from "./records.js";
import { type ApiRequest, ClusterCheck } from "./request.js";
import { SeqNum, optionalSeqNum } from "./seq-num.js";

export interface FollowOptions extends ReadOptions {
  /** In place of `from`: begins with this many of the latest records, up to 1000. With 0, only new ones. */
  last?: number | undefined;
  /** If the color does not exist yet, waits for it instead of throwing `NoSuchColor`. */
  wait?: boolean | undefined;
}

/** What an event says. Heartbeats and events of later releases say nothing. */
interface Update {
  /** Where a new stream would resume: no record up to this number is missing. */
  id?: SeqNum | undefined;
  record?: LogRecord;
  caughtUpAt?: SeqNum;
  trimmed?: SeqNum;
  error?: FlexLogError;
}

function decodeEvent({ event, id, data }: ServerEvent, { url, status }: OpenAnswer): Update {
  try {
    const update: Update = { id: optionalSeqNum(id) };
    if (data === undefined) return update;
    if (event === undefined) update.record = new LogRecord(JSON.parse(data));
    else if (event === "caught-up") update.caughtUpAt = SeqNum.parse(JSON.parse(data).next);
    else if (event === "trimmed") update.trimmed = SeqNum.parse(JSON.parse(data).trimmed);
    else if (event === "problem") update.error = errorOf(parseProblem(data)!);
    return update;
  } catch (cause) {
    throw notFlexLog(url, status, cause);
  }
}

export class Follower {
  readonly #source: Source;
  readonly #options: FollowOptions;
  readonly #request: ApiRequest;
  /** Records from this number on must not be missed. Unset while the follower takes whatever is left. */
  #wanted: SeqNum | undefined;
  /** Since the stream last delivered data. */
  #retries = 0;

  constructor(source: Source, options: FollowOptions) {
    const { from, last, wait } = options;
    if (from !== undefined && last !== undefined) {
      throw new TypeError("both 'from' and 'last' say where to begin: pass only one of them");
    }
    const start = firstQuery(options);
    const query = { ...start, last, wait: wait ? true : undefined, ...source.isolation };
    if (from === undefined && last === undefined) query.from = new SeqNum(0, 0);
    this.#source = source;
    this.#options = options;
    this.#request = {
      method: "GET",
      path: `${source.path}/follow`,
      query,
      isStream: true,
      cluster: new ClusterCheck(),
    };
    this.#wanted = start.from;
  }

  async *records(signal: AbortSignal): AsyncGenerator<LogRecord, void> {
    const { connection } = this.#source;
    const call = connection.begin(signal);
    try {
      yield* this.#resume(call.signal);
    } catch (error) {
      if (!call.signal.aborted) throw error;
      if (!connection.isClosed) throw call.signal.reason;
    } finally {
      connection.end(call);
    }
  }

  async *#resume(signal: AbortSignal): AsyncGenerator<LogRecord, never> {
    const { connection, name } = this.#source;
    let hasConnected = false;
    for (;;) {
      let answer: OpenAnswer | undefined;
      try {
        answer = await connection.send(this.#request, signal);
        hasConnected = true;
        for await (const event of eventsOf(answer)) {
          signal.throwIfAborted();
          const update = decodeEvent(event, answer);
          this.#apply(update);
          if (update.record) yield update.record;
        }
      } catch (error) {
        if (signal.aborted || !hasConnected || !(error instanceof FlexLogError)) throw error;
        // The stream's token was revoked. The next request has the current one, and its refusal would be final.
        const mayHaveNewToken = answer !== undefined && error instanceof Unauthenticated;
        if (!error.retryable && !mayHaveNewToken) throw error;
        if (answer !== undefined && isNodeFailure(error)) connection.leave(answer.addressIndex);
        connection.logger.warn(`following '${name}' was interrupted, and is retried: ${error.problem.detail}`);
        await pause(backoff(this.#retries++, error), signal);
      }
    }
  }

  #apply({ id, record, caughtUpAt, trimmed, error }: Update): void {
    if (error) throw error;
    if (trimmed && !this.#options.skipTrimmed) checkNothingMissed(this.#source, this.#wanted, trimmed);
    if (record || caughtUpAt) this.#retries = 0;
    if (caughtUpAt) this.#advance(caughtUpAt);
    if (id === undefined) return;
    this.#request.headers = { "last-event-id": String(id) };
    // Progress past records with other tags also counts: trimming those loses nothing.
    if (record || this.#wanted || this.#options.last !== undefined) this.#advance(id.next());
  }

  #advance(next: SeqNum): void {
    if (this.#wanted === undefined || next > this.#wanted) this.#wanted = next;
  }
}
