// A rate over the last minutes.

import { h, svg } from "./dom.js";
import { duration, UNKNOWN } from "./format.js";

/** @typedef {{ age: number, value: number | null }} Point `age` in seconds; no value where the rate is not known. */

/** The maximum time span of a chart. It is shorter while there is little history. */
export const SPAN_SECONDS = 300;
/** An older value is not shown as current. */
const RECENT_SECONDS = 20;
const HEIGHT = 100;

/** The coordinates of each unbroken segment. @param {Point[]} points @param {number} span @param {number} peak */
function stretches(points, span, peak) {
  /** @type {[number, number][][]} */
  const all = [[]];
  for (const { age, value } of points) {
    if (value === null) all.push([]);
    else all.at(-1)?.push([span - age, HEIGHT - (HEIGHT * value) / (peak || 1)]);
  }
  return all.filter((stretch) => stretch.length > 0);
}

/**
 * @param {{ title: string, hue: number, format: (value: number) => string }} kind
 * @param {Point[]} points oldest first
 */
export function chart({ title, hue, format }, points) {
  const oldest = points[0]?.age ?? 0;
  const span = [60, 120].find((seconds) => oldest <= seconds) ?? SPAN_SECONDS;
  const peak = Math.max(0, ...points.map((point) => point.value ?? 0));
  const now = points.findLast((point) => point.age < RECENT_SECONDS)?.value;
  const parts = stretches(points, span, peak);
  const line = parts.map((part) => `M${part.join("L")}h0`).join("");
  const area = parts.map((part) => `M${part.join("L")}V${HEIGHT}H${part[0]?.[0]}Z`).join("");
  return h(
    "figure",
    { class: `card chart hue-${hue}` },
    h("figcaption", {}, title),
    h("div", { class: "row" }, h("b", {}, now == null ? UNKNOWN : format(now)), h("small", { class: "end" }, `peak ${format(peak)}`)),
    svg(
      "svg",
      { viewBox: `0 0 ${span} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      svg("path", { class: "grid", d: [0, HEIGHT / 2, HEIGHT].map((y) => `M0 ${y}H${span}`).join("") }),
      svg("path", { class: "area", d: area }),
      svg("path", { class: "line", d: line }),
    ),
    h("div", { class: "row" }, h("small", {}, `${duration(span)} ago`), h("small", { class: "end" }, "now")),
  );
}
