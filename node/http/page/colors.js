// The view of all colors, a page at a time.

import { get } from "./api.js";
import { button, empty, field, h, table, update } from "./dom.js";
import { colorName, count, counted, duration, moment, size, visible } from "./format.js";

/** @import { Color, Colors } from "./types.js" */
/** @import { View } from "./view.js" */

const PAGE = 50;

/** The URL of a color's view. @param {string} name @param {Record<string, string>} more */
export function colorLink(name, more = {}) {
  return `#/colors?${new URLSearchParams({ name, ...more })}`;
}

/** @param {Color} color */
export function retention({ max_age_secs: age, max_bytes: bytes }) {
  return [age && duration(age), bytes && size(bytes)].filter(Boolean).join(" or ") || "all";
}

/** A name just before all with this prefix, since the API lists names after a given one. @param {string} prefix */
function below(prefix) {
  const letters = [...prefix];
  const last = letters.pop()?.codePointAt(0);
  if (!last) return letters.join("");
  // The code points just below U+E000 are surrogates, not characters.
  return `${letters.join("")}${String.fromCodePoint(last === 0xe000 ? 0xd7ff : last - 1)}\u{10ffff}`;
}

/** @param {Color[]} colors */
function list(colors) {
  return table(
    "Colors",
    [
      { title: "Name", cell: (it) => h("a", { href: colorLink(it.name) }, colorName(it.name)) },
      { title: "Records", class: "number", cell: (it) => count(it.stats?.count) },
      { title: "Size", class: "number", cell: (it) => size(it.stats?.bytes) },
      { title: "First record", class: "number", cell: (it) => moment(it.stats?.first_time) },
      { title: "Last record", class: "number", cell: (it) => moment(it.stats?.last_time) },
      { title: "On shard", class: "number", cell: (it) => (it.shards.length > 4 ? counted(it.shards.length, "shard") : it.shards.join(", ")) },
      { title: "Keeps", class: "number", cell: retention },
    ],
    colors,
  );
}

/** Fills the view, and returns its header. @param {View} view */
export function colors(view) {
  const filter = field({ value: view.params.get("prefix"), placeholder: "orders/", maxlength: 256 });
  const [content, place] = [h("div"), h("small", { role: "status" })];
  const turn = view.turns();
  /** @type {string[]} the last name of each page before this one */
  let before = [];
  let last = "";
  const previous = button("Previous", () => show(before.slice(0, -1)));
  const next = button("Next", () => show([...before, last]));

  /** @param {string[]} pages */
  function show(pages) {
    const prefix = filter.value.normalize();
    const after = pages.at(-1) ?? (below(prefix) || null);
    before = pages;
    previous.ariaDisabled = String(pages.length === 0);
    next.ariaDisabled = "true";
    view.remember({ prefix });
    /** @type {Map<string, Color>} */
    let known = new Map();
    const load = async (/** @type {AbortSignal} */ signal) => {
      /** @type {Colors} */
      const names = await get("v1/colors", { after, limit: PAGE + 1 }, signal);
      const found = names.colors.filter((color) => color.name.startsWith(prefix));
      const page = found.slice(0, PAGE);
      const draw = () => update(content, list(page.map((color) => known.get(color.name) ?? color)));
      last = page.at(-1)?.name ?? "";
      next.ariaDisabled = String(found.length <= PAGE);
      update(place, page.length > 0 && `${count(pages.length * PAGE + 1)} to ${count(pages.length * PAGE + page.length)}`);
      if (page.length === 0) {
        if (prefix) return update(content, empty("No color matches", `No name begins with “${visible(prefix)}”.`));
        return update(content, empty("No colors yet", "The first append creates one: `echo hello | flexlog append orders`"));
      }
      // The names come first: a replica may have to read a whole color to count it.
      draw();
      /** @type {Colors} */
      const measured = await get("v1/colors", { after, limit: page.length, stats: true }, signal, 300);
      known = new Map(measured.colors.map((color) => [color.name, color]));
      draw();
    };
    view.repeat(5, load, turn());
  }

  let typing = 0;
  filter.addEventListener("input", () => {
    clearTimeout(typing);
    typing = setTimeout(() => view.signal.aborted || show([]), 200);
  });
  const pager = h("div", { class: "row end" }, place, previous, next);
  view.body.append(h("div", { class: "card" }, h("div", { class: "bar row" }, h("label", {}, "Name begins with", filter), pager), content));
  show([]);
  return h("h1", { tabindex: -1 }, "Colors");
}
