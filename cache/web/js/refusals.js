// Decodes the writes of a transaction that was rolled back.

import { fromInteger } from "./values.js";

/** @import { RefusedWrite } from "./api.js" */

/**
 * @param {string} kind The type and the operation, separated by a space.
 * @param {string} name
 * @param {string} key A map's key or an item's id.
 * @param {string} json Empty if the operation has no value.
 * @param {Uint8Array} update Valid only during the call.
 */
export function refusedWrite(kind, name, key, json, update) {
  const [type, operation] = kind.split(" ");
  /** @type {Record<string, unknown>} */
  const write = { type, name };
  if (operation) write.operation = operation;
  if (type === "text") write.update = update.slice();
  if (type === "map") write.key = key;
  if (type === "list") write.id = key;
  const isInteger = type === "counter" || type === "max";
  if (json !== "") write.value = isInteger ? fromInteger(BigInt(json)) : JSON.parse(json);
  return /** @type {RefusedWrite} */ (write);
}
