// The view of one color: its stats and its records, newest first.
//
// In live mode it loads the last page and adds records from the stream. It reloads the last page if the stream breaks,
// or if records arrive too fast to read, so it never lags behind the log.

import { bytesOf, colorPath, follow, get } from "./api.js";
import { retention } from "./colors.js";
import { badge, button, empty, field, figures, h, update } from "./dom.js";
import { colorName, count, counted, moment, size, UNKNOWN, visible } from "./format.js";
import { recordItem, tagText } from "./record.js";

/** @import { Bytes, Color, LogRecord, Page } from "./types.js" */
/** @import { View } from "./view.js" */

/** The maximum records and bytes in the list, and from the stream in one second. */
const PAGE = 100;
const PAGE_BYTES = 8 << 20;

/** A sequence number as one integer, for comparisons. @param {string} number */
function rank(number) {
  return number.split(".").reduce((high, part) => (high << 32n) + BigInt(part), 0n);
}

/** @param {string} number @param {bigint} step */
function beside(number, step) {
  const other = rank(number) + step;
  return `${other >> 32n}.${other & 0xffffffffn}`;
}

/** @param {Color | null} color */
function facts(color) {
  const stats = color?.stats;
  return figures([
    ["Records", count(stats?.count)],
    ["Size", size(stats?.bytes)],
    ["First record", moment(stats?.first_time)],
    ["Last record", moment(stats?.last_time)],
    ["Next number", stats?.tail ?? UNKNOWN],
    ["Keeps", color ? retention(color) : UNKNOWN],
  ]);
}

/** @param {Color} color */
function labelRow({ labels }) {
  if (!labels) return null;
  const chips = Object.entries(labels).map((label) => h("bdi", { class: "chip" }, visible(label.join("="))));
  return h("div", { class: "row", role: "group", "aria-label": "Labels" }, h("small", {}, "Labels"), ...chips);
}

/** The records that are shown. */
class List {
  element = h("ol", { class: "records", "aria-label": "Records, the newest first" });
  /** @type {ReturnType<typeof recordItem>[]} the oldest first */
  items = [];
  hasOlder = false;
  isLoaded = false;

  /** @param {string} color */
  constructor(color) {
    this.color = color;
  }

  /** @param {LogRecord[]} records the oldest first @param {boolean} hasOlder */
  set(records, hasOlder) {
    this.items = [];
    this.element.replaceChildren();
    [this.hasOlder, this.isLoaded] = [hasOlder, true];
    this.add(records);
  }

  /** @param {LogRecord[]} records newer than all that it has */
  add(records) {
    for (const record of records.slice(-PAGE)) {
      const item = recordItem(this.color, record);
      this.items.push(item);
      this.element.prepend(item.element);
    }
    const isOver = () => this.items.length > PAGE || this.items.reduce((sum, item) => sum + item.length, 0) > PAGE_BYTES;
    this.hasOlder ||= isOver() || records.length > PAGE;
    while (isOver()) this.items.shift()?.element.remove();
  }
}

/** The tag in the URL. @param {URLSearchParams} params @returns {Bytes | null} */
function tagOf(params) {
  const base64 = params.get("tag64");
  try {
    if (base64 && Uint8Array.fromBase64(base64).length > 0) return { base64 };
  } catch {
    // Invalid base64 is treated as text.
  }
  return base64 || params.get("tag") || null;
}

/** Fills the view, and returns its header. @param {View} view @param {string} name */
export function color(view, name) {
  const [path, list, turn] = [colorPath(name), new List(name), view.turns()];
  const [about, nothing] = [h("small", { class: "end long" }), h("div")];
  const summary = h("div", { class: "stack" }, facts(null));
  const state = h("span", { role: "status" });
  let tag = tagOf(view.params);
  let [isLive, isConnected, hasNewer, skippedAt] = [true, false, false, -Infinity];

  const tagField = field({ value: tag && tagText(tag), placeholder: "any" });
  const numberField = field({ value: view.params.get("to"), placeholder: "latest", pattern: "\\s*\\d{1,10}\\.\\d{1,10}\\s*", title: "Such as 1.42" });
  const timeField = field({ type: "datetime-local", step: 1 });
  const toggle = button("Pause", () => (isLive ? stop() : start()));
  const newer = button("Newer", () => page({ from: beside(list.items.at(-1)?.number ?? "0.0", 1n), limit: PAGE }));
  const older = button("Older", () => page({ to: beside(list.items[0]?.number ?? "0.1", -1n), last: PAGE }));

  function draw() {
    const pace = performance.now() - skippedAt < 2500 ? "Live, skipping to the latest" : "Live";
    update(state, !isLive ? badge("plain", "Paused") : isConnected ? badge("good", pace) : badge("warn", "Connecting"));
    toggle.textContent = isLive ? "Pause" : "Follow";
    newer.ariaDisabled = String(isLive || !hasNewer);
    older.ariaDisabled = String(!list.hasOlder);
    const what = tag ? `No records with the tag “${tagText(tag)}”` : "No records";
    update(nothing, list.isLoaded && list.items.length === 0 && empty(what, isLive ? "New ones appear here as they are appended." : "Follow shows the latest."));
  }

  /** Follows the color. */
  function start() {
    const live = async (/** @type {AbortSignal} */ signal) => {
      const query = { tag: tag && bytesOf(tag) };
      try {
        /** @type {Page} */
        const last = await get(`${path}/records`, { ...query, last: PAGE }, signal);
        list.set(last.records, last.more);
        let second = { began: performance.now(), records: 0, length: 0 };
        for await (const { records, length } of follow(name, { ...query, from: last.next }, signal)) {
          if (performance.now() - second.began > 1000) {
            second = { began: performance.now(), records: 0, length: 0 };
          }
          second.records += records.length;
          second.length += length;
          const isFlooded = second.records > PAGE || second.length > PAGE_BYTES;
          if (isFlooded) skippedAt = performance.now();
          else list.add(records);
          isConnected = true;
          view.report(live, null);
          draw();
          if (isFlooded) return;
        }
      } catch (error) {
        if (!signal.aborted) isConnected = false;
        draw();
        throw error;
      }
    };
    isLive = true;
    numberField.value = "";
    view.remember({ to: null });
    view.repeat(1, live, turn());
  }

  /** Freezes the list, and returns the abort signal of the next task. */
  function stop() {
    [isLive, hasNewer] = [false, true];
    draw();
    return turn();
  }

  /** @param {{ to: string, last: number } | { from: string, limit: number } | { since: string, limit: number }} range */
  function page(range) {
    const load = async (/** @type {AbortSignal} */ signal) => {
      /** @type {Page} */
      const { records, more } = await get(`${path}/records`, { ...range, tag: tag && bytesOf(tag) }, signal);
      const isBack = "to" in range;
      if ("since" in range && records.length === 0) {
        start();
        return /** @type {const} */ ("done");
      }
      if (isBack || records.length > 0) list.set(records, !isBack || more);
      hasNewer = isBack || more;
      numberField.value = isBack ? range.to : (list.items.at(-1)?.number ?? "");
      view.remember({ to: numberField.value });
      draw();
      return /** @type {const} */ ("done");
    };
    // A reload before the response arrives must show the requested page.
    if ("to" in range) view.remember({ to: range.to });
    view.repeat(2, load, stop());
  }

  function show() {
    // A time is used once: the page that it leads to has a number, like any other.
    const time = timeField.value;
    timeField.value = "";
    if (time) page({ since: new Date(time).toISOString(), limit: PAGE });
    else if (numberField.value.trim()) page({ to: numberField.value.trim(), last: PAGE });
    else start();
  }

  const form = h(
    "form",
    { class: "bar row" },
    h("label", {}, "Tag", tagField),
    h("label", { class: "short" }, "Up to", numberField),
    h("label", {}, "Jump to", timeField),
    h("button", {}, "Show"),
    h("div", { class: "row end" }, toggle, newer, older),
  );
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    if (tagField.value !== (tag ? tagText(tag) : "")) {
      tag = tagField.value || null;
      view.remember({ tag, tag64: null });
    }
    show();
  });
  // A record must not scroll away while the user inspects it.
  for (const event of ["focusin", "pointerdown"]) list.element.addEventListener(event, () => isLive && stop());

  view.repeat(3, async (signal) => {
    /** @type {Color} */
    const info = await get(path, {}, signal, 300);
    update(summary, facts(info), labelRow(info));
    update(about, `numbered by ${info.owner} · on ${info.shards.length === 1 ? `shard ${info.shards}` : counted(info.shards.length, "shard")}`);
    // The stream does not report trims of records that it has already delivered.
    const [oldest, first] = [list.items[0]?.number, info.stats?.first ?? info.stats?.tail];
    if (isLive && oldest && first && rank(oldest) < rank(first)) start();
    draw();
  });
  const titles = ["Number", "Time", "Payload", "Tags"].map((title) => h("span", {}, title));
  const head = h("div", { class: "records-head", "aria-hidden": "true" }, ...titles, h("span", { class: "number" }, "Size"));
  view.body.append(summary, h("div", { class: "card" }, form, head, list.element, nothing));
  show();
  const title = h("div", { class: "row" }, h("h1", { tabindex: -1 }, colorName(name)), state, about);
  return h("div", {}, h("a", { href: "#/colors" }, "← Colors"), title);
}
