// Validates the fields of a remote awareness state that editor bindings trust. A malformed position makes them
// throw, which disables all cursors, and they copy colors into `style` attributes.

/** @import { Doc } from "yjs" */

/** @typedef {Record<string, unknown>} Fields */

const COLOR = /^(#[\da-f]{3,8}|[a-z]+|(rgba?|hsla?|hwb|(ok)?lab|(ok)?lch|var)\([\w ,.%/+-]*\))$/i;

/**
 * @param {unknown} value
 * @returns {value is Fields}
 */
export const isObject = (value) => typeof value === "object" && value !== null && !Array.isArray(value);

/** @param {unknown} value */
const isUnsigned = (value) => typeof value === "number" && Number.isSafeInteger(value) && value >= 0;

/** @param {unknown} id */
const isIdOrNull = (id) => id === null || (isObject(id) && isUnsigned(id["client"]) && isUnsigned(id["clock"]));

/**
 * Returns a relative position of Yjs with all its fields, or `undefined` if the value is not one.
 *
 * @param {unknown} value
 * @param {Doc} doc
 */
function sanitizePosition(value, doc) {
  if (!isObject(value)) return undefined;
  const { type = null, tname = null, item = null, assoc = 0 } = value;
  if (!isIdOrNull(type) || !isIdOrNull(item) || typeof assoc !== "number") return undefined;
  if (tname !== null && typeof tname !== "string") return undefined;
  // Resolving an unknown name would add a root type to the document.
  const hasParent = tname === null ? type !== null : doc.share.has(tname);
  return item !== null || hasParent ? { type, tname, item, assoc } : undefined;
}

/**
 * @param {Fields} range
 * @param {Doc} doc
 */
function sanitizeRange(range, doc) {
  const checked = { ...range };
  for (const end of ["anchor", "head"]) {
    if (range[end] == null) continue;
    checked[end] = sanitizePosition(range[end], doc);
    if (checked[end] === undefined) return null;
  }
  return checked;
}

/** @param {Fields} user */
function sanitizeUser(user) {
  const checked = { ...user };
  if (typeof user["name"] !== "string") delete checked["name"];
  for (const field of ["color", "colorLight"]) {
    const color = user[field];
    if (typeof color !== "string" || !COLOR.test(color)) delete checked[field];
  }
  return checked;
}

/**
 * Returns the state without its malformed parts. Fields that the bindings do not know are kept as they are.
 *
 * @param {Fields} state
 * @param {Doc} doc
 */
export function sanitize(state, doc) {
  const checked = { ...state };
  for (const field of ["cursor", "selection"]) {
    const range = state[field];
    if (isObject(range)) checked[field] = sanitizeRange(range, doc);
  }
  if (isObject(state["user"])) checked["user"] = sanitizeUser(state["user"]);
  else delete checked["user"];
  return checked;
}
