// One record in a list: a summary line that expands.

import { bytesOf } from "./api.js";
import { colorLink } from "./colors.js";
import { button, h, table } from "./dom.js";
import { hex, hexDump, indented, moment, size, visible } from "./format.js";

/** @import { Bytes, Header, LogRecord } from "./types.js" */

const PREVIEW_LENGTH = 240;
/** The displayed length of a payload. The download has all of it. */
const TEXT_LENGTH = 65_536;
const BINARY_LENGTH = 4096;
/** A multiple of 4, so that base64 can be cut there. */
const HEADER_LENGTH = 4096;
const MAX_SHOWN_HEADERS = 100;

/** @param {Bytes} tag */
export function tagText(tag) {
  return typeof tag === "string" ? visible(tag) : `0x${hex(bytesOf(tag)).replaceAll(" ", "")}`;
}

/** @param {string} name @param {Uint8Array<ArrayBuffer>} bytes */
function save(name, bytes) {
  const href = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  h("a", { href, download: name }).click();
  URL.revokeObjectURL(href);
}

/** The beginning of a header's name or value. @param {Bytes | null} value */
function headerText(value) {
  if (value === null) return h("span", { class: "chip" }, "null");
  const head = (/** @type {string} */ text) => text.slice(0, HEADER_LENGTH);
  const whole = typeof value === "string" ? value : value.base64;
  const text = tagText(typeof value === "string" ? head(whole) : { base64: head(whole) });
  return h("bdi", { class: "mono long" }, text, whole.length > HEADER_LENGTH && "…");
}

/** @param {Header[]} headers */
function headerTable(headers) {
  const columns = [
    { title: "Header", cell: (/** @type {Header} */ header) => headerText(header.name) },
    { title: "Value", cell: (/** @type {Header} */ header) => headerText(header.value) },
  ];
  const shown = headers.slice(0, MAX_SHOWN_HEADERS);
  const note = `Only ${shown.length} of ${headers.length} headers are shown.`;
  return h("div", {}, table("Headers", columns, shown), shown.length < headers.length && h("small", {}, note));
}

/** @param {string} color @param {LogRecord} record */
function detail(color, { number, data, tags, headers, traceparent }) {
  const bytes = bytesOf(data);
  const isText = typeof data === "string";
  const isCut = isText ? data.length > TEXT_LENGTH : bytes.length > BINARY_LENGTH;
  const shown = isText ? visible(indented(data.slice(0, TEXT_LENGTH))) : hexDump(bytes.subarray(0, BINARY_LENGTH));
  const link = (/** @type {Bytes} */ tag) => {
    const href = colorLink(color, typeof tag === "string" ? { tag } : { tag64: tag.base64 });
    return h("a", { class: "chip", href, title: "Show the records with this tag" }, h("bdi", {}, tagText(tag)));
  };
  return h(
    "div",
    { class: "detail stack" },
    shown && h("pre", { class: isText ? null : "binary", tabindex: 0 }, shown),
    headers && headerTable(headers),
    h(
      "div",
      { class: "row" },
      ...tags.map(link),
      traceparent && h("small", { class: "long" }, "traceparent ", h("code", {}, traceparent)),
      h("small", { class: "end" }, isCut ? `Only the beginning of ${size(bytes.length)} is shown.` : size(bytes.length)),
      button("Save", () => save(`record-${number}.${isText ? "txt" : "bin"}`, bytes)),
    ),
  );
}

/** @param {string} color @param {LogRecord} record @returns the element, and how many bytes it holds on to */
export function recordItem(color, record) {
  const { number, time, data, tags } = record;
  const bytes = bytesOf(data);
  const preview =
    typeof data === "string"
      ? [data ? visible(data.slice(0, PREVIEW_LENGTH)) : h("span", { class: "chip" }, "empty")]
      : [h("span", { class: "chip" }, "binary"), hex(bytes.subarray(0, PREVIEW_LENGTH / 3))];
  const summary = h(
    "summary",
    {},
    h("span", { class: "mono" }, number),
    h("small", {}, moment(time, true)),
    h("span", { class: "preview mono" }, ...preview),
    h("span", { class: "tags" }, ...tags.map((tag) => h("bdi", { class: "chip" }, tagText(tag)))),
    h("small", { class: "number" }, size(bytes.length)),
  );
  const details = h("details", {}, summary);
  details.addEventListener("toggle", () => details.append(detail(color, record)), { once: true });
  const length = bytes.length + (record.headers ? JSON.stringify(record.headers).length : 0);
  return { element: h("li", {}, details), number, length };
}
