// The headers of records, and their JSON.

import { type Bytes, type Data, decodeBytes, toBytes } from "./bytes.js";
import { checkText, listOf, typeOf } from "./input.js";
import type { Json } from "./json.js";

/** A header of a record that was read: its name, and its value or null. */
export type Header = readonly [name: string, value: Bytes | null];

/** Names and values: an object, a `Map`, or a list of pairs, in which a name may repeat. */
export type NewHeaders = Readonly<Record<string, Data | null>> | Iterable<readonly [string, Data | null]>;

export function encodeHeaders(headers: NewHeaders = []): object[] {
  const isObject = typeOf(headers) === "Object" && !(Symbol.iterator in headers);
  const pairs = isObject ? Object.entries(headers) : listOf(headers as Iterable<unknown>, "'headers'");
  return pairs.map((pair) => {
    if (!Array.isArray(pair) || pair.length !== 2) {
      throw new TypeError(`a header is of type ${typeOf(pair)}: pass [name, value], or all headers as one object`);
    }
    const name = checkText(pair[0], "the name of a header");
    return { name, value: pair[1] === null ? null : { base64: toBytes(pair[1], `the header '${name}'`).toBase64() } };
  });
}

export function decodeHeaders(json: Json[] = []): Header[] {
  return json.map(({ name, value }) => [name, value === null ? null : decodeBytes(value)]);
}
