// Payloads and tags, and their encodings in JSON and URLs.

import { checkText, listOf, typeOf } from "./input.js";

/** A payload or a tag. A string is stored as UTF-8. */
export type Data = string | ArrayBuffer | ArrayBufferView;
export type Bytes = Uint8Array<ArrayBuffer>;
export type JsonBytes = string | { base64: string };

const encoder = new TextEncoder();

export function isData(value: unknown): value is Data {
  return typeof value === "string" || ArrayBuffer.isView(value) || typeOf(value) === "ArrayBuffer";
}

/** Makes a copy, so that a retry sends the same bytes even if the caller reuses its buffer. */
export function toBytes(data: Data, what: string): Bytes {
  if (!isData(data)) {
    throw new TypeError(`${what} cannot be of type ${typeOf(data)}: pass a string or bytes, as from JSON.stringify`);
  }
  if (typeof data === "string") return encoder.encode(checkText(data, what));
  if (!ArrayBuffer.isView(data)) return new Uint8Array(data).slice();
  return new Uint8Array(data.buffer, data.byteOffset, data.byteLength).slice();
}

export function toTags(tags: Iterable<Data> = []): Bytes[] {
  return listOf(tags, "'tags'").map((tag) => toBytes(tag, "a tag"));
}

export function optionalTag(tag: Data | undefined): Bytes | undefined {
  return tag === undefined ? undefined : toBytes(tag, "a tag");
}

export function decodeBytes(value: JsonBytes): Bytes {
  return typeof value === "string" ? encoder.encode(value) : Uint8Array.fromBase64(value.base64);
}

/** Like `encodeURIComponent`, for bytes that need not be UTF-8. */
export function percentEncode(bytes: Bytes): string {
  let text = "";
  for (const byte of bytes) {
    const character = String.fromCharCode(byte);
    text += /[\w.~-]/.test(character) ? character : `%${byte.toString(16).padStart(2, "0")}`;
  }
  return text;
}
