// The limits of a real worker (docs/reference/limits.md).

import { MAX_VALUE_BYTES } from "../json.js";
import type { OperationRequest, Result } from "./journal.js";

const MAX_RECORDS = 1000;
const MAX_APPEND_BYTES = 1 << 20;
const MAX_TAGS = 7;
const MAX_TAG_BYTES = 64;
const MAX_SIGNAL_NAME_BYTES = 256;

export function failure(message: string): Result {
  return { fail: { kind: "failed", message } };
}

export function findLarge(value: unknown, what: string, key = ""): string | undefined {
  const bytes = Buffer.byteLength(JSON.stringify(value)) + Buffer.byteLength(key);
  return bytes > MAX_VALUE_BYTES ? `${what} has ${bytes} bytes, more than ${MAX_VALUE_BYTES}` : undefined;
}

export function limitResult(result: Result, what: string): Result {
  const why = "done" in result ? findLarge(result.done, what) : undefined;
  return why === undefined ? result : failure(why);
}

/** Says why a worker would refuse an operation. */
export function findRefusal(request: OperationRequest): string | undefined {
  if ("table" in request && request.table.startsWith("flexlog.")) {
    return "table names that begin with 'flexlog.' are reserved";
  }
  if (request.type === "write") return findLarge(request.value, "the value of a write", request.key);
  if ("name" in request && request.type !== "effect") {
    const bytes = Buffer.byteLength(request.name);
    if (bytes < 1 || bytes > MAX_SIGNAL_NAME_BYTES)
      return `give a signal or message a name of 1 to ${MAX_SIGNAL_NAME_BYTES} bytes`;
  }
  if ("value" in request) return findLarge(request.value, "the value of a signal or message");
  if ("input" in request) return findLarge(request.input, `the input of '${request.function}'`);
  if (request.type !== "append") return undefined;
  const { records } = request;
  let bytes = 0;
  for (const { text = "", base64 = "" } of records)
    bytes += Buffer.byteLength(text) + Buffer.byteLength(base64, "base64");
  if (records.length < 1 || records.length > MAX_RECORDS || bytes > MAX_APPEND_BYTES) {
    const advice = `append 1 to ${MAX_RECORDS} records, with at most ${MAX_APPEND_BYTES} bytes`;
    return `${records.length} records with ${bytes} bytes: ${advice}`;
  }
  const isInvalid = (tag: string) => tag === "" || Buffer.byteLength(tag) > MAX_TAG_BYTES;
  if (records.some(({ tags }) => tags.length > MAX_TAGS || tags.some(isInvalid))) {
    return `give a record at most ${MAX_TAGS} tags, each of 1 to ${MAX_TAG_BYTES} bytes`;
  }
  return undefined;
}
