// One record in a list: a summary line that expands.

import { bytesOf } from "./api.js";
import { colorLink } from "./colors.js";
import { button, h } from "./dom.js";
import { hex, hexDump, indented, moment, size, visible } from "./format.js";

/** @import { Bytes, LogRecord } from "./types.js" */

const PREVIEW_LENGTH = 240;
/** The displayed length of a payload. The download has all of it. */
const TEXT_LENGTH = 65_536;
const BINARY_LENGTH = 4096;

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

/** @param {string} color @param {LogRecord} record */
function detail(color, { number, data, tags, traceparent }) {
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
  return { element: h("li", {}, details), number, length: bytes.length };
}
