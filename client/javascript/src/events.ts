// Reads the server-sent events of one response.

import type { OpenAnswer } from "./connection.js";
import { errorOf, failure } from "./errors.js";
import { messageOf } from "./shared/causes.js";
import { LineSplitter } from "./shared/lines.js";

/** A stream has a heartbeat every 15 s, so one that misses three is dead. */
const SILENCE_MS = 45_000;
/** Far above the JSON of the largest record. */
const MAX_LINE_BYTES = 16 << 20;

export interface ServerEvent {
  /** Absent for a record, and for an id that only reports progress. */
  event?: string;
  id?: string;
  data?: string;
}

/** Waits for the next bytes. The time limit does not run while the consumer is busy. */
async function readChunk({ url, cancellation }: OpenAnswer, reader: ReadableStreamDefaultReader<Uint8Array>) {
  let cause: unknown;
  try {
    const { value } = await cancellation.limit(SILENCE_MS, reader.read());
    if (value !== undefined) return value;
    cause = cancellation.signal.reason;
  } catch (error) {
    cause = error;
  }
  const detail = `the stream from ${url} has ${cause === undefined ? "ended" : `broken: ${messageOf(cause)}`}`;
  throw errorOf({ code: "unavailable", detail, next_step: "Follow again", retryable: true }, cause);
}

/** Yields complete events only, and throws a retryable error when the stream ends. It reads nothing ahead. */
export async function* eventsOf(answer: OpenAnswer): AsyncGenerator<ServerEvent, never> {
  const splitter = new LineSplitter(MAX_LINE_BYTES, (reason) => {
    return failure("not_flexlog", `in the stream from ${answer.url}, ${reason}`, "Check that no proxy changes it");
  });
  const reader = answer.stream!.getReader();
  // Not every `fetch` still obeys its signal once it has returned. Cancelling fails only if the stream has ended.
  answer.cancellation.signal.addEventListener("abort", () => void reader.cancel().catch(() => {}));
  let event: ServerEvent = {};
  try {
    for (;;) {
      const lines: string[] = [];
      splitter.split(await readChunk(answer, reader), lines);
      for (const line of lines) {
        const field = /^(event|id|data): ?/.exec(line);
        if (field !== null) event[field[1] as keyof ServerEvent] = line.slice(field[0].length).trimEnd();
        if (line !== "" && line !== "\r") continue;
        yield event;
        event = {};
      }
    }
  } finally {
    answer.cancellation.cancel();
  }
}
