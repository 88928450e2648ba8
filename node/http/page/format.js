// Formats numbers, times and bytes for display.

import { h } from "./dom.js";

/** The placeholder for an unknown value. */
export const UNKNOWN = "–";

const whole = new Intl.NumberFormat("en");
const conjunction = new Intl.ListFormat("en-GB");
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

/** @param {number | null | undefined} value */
export function count(value) {
  return value == null ? UNKNOWN : whole.format(value);
}

/** @param {number} value @param {string} noun */
export function counted(value, noun) {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** Such as "shards 1, 2 and 3". @param {string} noun @param {(number | string)[]} ids */
export function listed(noun, ids) {
  return `${noun}${ids.length === 1 ? "" : "s"} ${conjunction.format(ids.map(String))}`;
}

/** @param {number} value */
export function compact(value) {
  return short.format(value);
}

/** @param {number | null | undefined} value */
export function size(value) {
  if (value == null) return UNKNOWN;
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  const scaled = value / 1024 ** power;
  return `${Number(scaled.toFixed(scaled < 100 ? 1 : 0))} ${units[power]}`;
}

/** In the largest unit of which there are two, or a whole number. @param {number | null | undefined} seconds */
export function duration(seconds) {
  if (seconds == null) return UNKNOWN;
  for (const [unit, length] of Object.entries({ d: 86400, h: 3600, min: 60 })) {
    if (seconds >= 2 * length || seconds === length) return `${Math.floor(seconds / length)} ${unit}`;
  }
  return `${Math.floor(seconds)} s`;
}

/** In the browser's time zone; the tooltip has UTC. @param {string | null | undefined} time RFC 3339 */
export function moment(time, withMilliseconds = false) {
  if (!time) return UNKNOWN;
  const date = new Date(time);
  const local = new Date(date.getTime() - date.getTimezoneOffset() * 60_000).toISOString();
  return h("time", { datetime: time, title: time }, local.slice(0, withMilliseconds ? 23 : 19).replace("T", " "));
}

/** Escapes characters that are invisible or that reorder their neighbours. @param {string} text */
export function visible(text) {
  const hidden = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u200b\u202a-\u202e\u2066-\u2069\ufeff]/g;
  return text.replace(hidden, (character) => `\\u{${character.charCodeAt(0).toString(16)}}`);
}

/** @param {Uint8Array} bytes */
export function hex(bytes) {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");
}

/** As `hexdump -C` prints. @param {Uint8Array} bytes */
export function hexDump(bytes) {
  const lines = [];
  for (let offset = 0; offset < bytes.length; offset += 16) {
    const line = bytes.subarray(offset, offset + 16);
    const letters = String.fromCharCode(...line).replace(/[^ -~]/g, ".");
    lines.push(`${offset.toString(16).padStart(4, "0")}  ${hex(line).padEnd(47)}  ${letters}`);
  }
  return lines.join("\n");
}

/**
 * Indents JSON, and leaves other text as it is. Only white space changes: `JSON.stringify` would round long numbers.
 * @param {string} text
 */
export function indented(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, 16))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") {
      depth += 1;
      return token + line();
    }
    if (token === "}" || token === "]") {
      depth -= 1;
      return line() + token;
    }
    return token === "," ? token + line() : token === ":" ? ": " : token.trim();
  });
}

/** A color's name, after a dot whose hue is derived from it. @param {string} name */
export function colorName(name) {
  const hash = [...name].reduce((sum, letter) => (sum * 31 + letter.charCodeAt(0)) % 65521, 7);
  return h("span", { class: `color hue-${hash % 8}` }, h("bdi", {}, visible(name)));
}

/** @param {number} seconds */
export function latency(seconds) {
  return seconds < 1e-3 ? `${compact(seconds * 1e6)} µs` : seconds < 1 ? `${compact(seconds * 1e3)} ms` : `${compact(seconds)} s`;
}
