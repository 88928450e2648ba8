// Renders a cluster's status: its tree, shards and processes.

import { badge, figures, h, notice, prose, svg, table } from "./dom.js";
import { count, counted, duration, size, UNKNOWN } from "./format.js";
import { unreachable } from "./nodes.js";

/** @import { Position, Process, Replica, Shard, Status } from "./types.js" */

/** @param {Status} status */
export function health(status) {
  return status.healthy ? badge("good", "Healthy") : badge("bad", "Needs attention");
}

/** Notices that need an operator's attention. @param {Status} status */
export function troubles(status) {
  const away = status.processes.filter((process) => process.away).map((process) => process.name);
  const step = "Start the stopped processes; the table of processes has the reasons.";
  const silent =
    status.nodes ? unreachable(status.nodes) : away.length > 0 && notice("bad", `No answer from ${away.join(", ")}.`, step);
  return [
    status.outage ? notice("bad", "Outage:", status.outage) : silent,
    ...(status.alarms ?? []).map((alarm) => notice("bad", "Alarm:", alarm)),
    status.metadata_away && notice("bad", "The metadata is unreachable.", status.metadata_away),
    ...status.warnings.map((warning) => notice("warn", "Warning:", warning)),
  ];
}

/** @param {Status} status */
export function totals(status) {
  const replicas = status.shards.flatMap((shard) => shard.replicas);
  const stored = replicas.reduce((sum, replica) => sum + (replica.used_bytes ?? 0) + (replica.ssd_bytes ?? 0), 0);
  const inView = status.shards.flatMap((shard) => shard.replicas.filter((it) => !it.away && shard.members.includes(it.replica)));
  return figures([
    ["Colors", count(status.colors)],
    ["Shards", count(status.shards.length)],
    ["Replicas serving", `${inView.length} of ${replicas.length}`],
    ["Storage used", size(stored)],
    ["Connections", count(status.connections)],
    ["Node up for", duration(status.uptime_s)],
  ]);
}

/** @param {Position} position */
function positionState(position) {
  if (position.away) return badge("bad", "unreachable");
  const state = position.state?.replace(/^epoch \d+, /, "") ?? "not known";
  return badge(state === "serving" ? "good" : "warn", state);
}

/** @param {Status} status */
export function tree(status) {
  /** @param {string | null} parent @returns {HTMLElement | null} */
  const below = (parent) => {
    const children = status.positions.filter((position) => position.parent === parent);
    return children.length > 0 ? h("ul", {}, ...children.map(item)) : null;
  };
  const item = (/** @type {Position} */ position) => {
    const held = position.holder
      ? `held by ${position.address ? `${position.holder} at ${position.address}` : "this process"}, epoch ${position.holder_epoch}`
      : "no holder yet";
    const shards = status.shards.filter((shard) => shard.leaf === position.name);
    const standbys = position.standbys.map((it) =>
      badge(it.away ? "warn" : "plain", `${it.name} ${it.away ? "is unreachable" : it.state === "waiting" ? "stands by" : it.state}`),
    );
    const row = h(
      "div",
      { class: "row" },
      h("strong", {}, position.name),
      positionState(position),
      ...shards.map((shard) => h("span", { class: "chip" }, `leads shard ${shard.shard}`)),
      h("small", {}, held),
      ...standbys,
      position.granted != null && h("small", { class: "end" }, `${counted(position.granted, "number")} granted`),
    );
    return h("li", {}, row, below(position.name));
  };
  return h("div", { class: "card tree" }, below(null));
}

/** @param {Shard} shard @param {Replica} replica */
function replicaState(shard, replica) {
  if (replica.away) return badge("bad", "unreachable");
  if (replica.full) return badge("bad", "full");
  if (replica.state !== "ok") return badge("warn", replica.state ?? "not known");
  if (!shard.members.includes(replica.replica)) return badge("warn", "not in the view");
  return replica.shortage ? badge("warn", "nearly full") : badge("good", "ok");
}

/** @param {Replica} replica */
function area({ replica, used_bytes: used, limit_bytes: limit, full, shortage }) {
  if (used == null || !limit) return UNKNOWN;
  const percent = Math.min(Math.ceil((100 * used) / limit), 100);
  const tone = full ? "bad" : shortage ? "warn" : "good";
  return h(
    "div",
    {},
    svg(
      "svg",
      { class: `meter ${tone}`, role: "meter", "aria-label": `Area of replica ${replica}`, "aria-valuenow": percent },
      svg("rect", { width: `${percent}%`, height: "100%", rx: 3 }),
    ),
    h("small", { class: "row" }, `${size(used)} of ${size(limit)}`),
  );
}

/** The problems of a replica's store. @param {Replica} replica */
function findings({ replica, shortage, damaged, repaired, lost }) {
  const damage = (damaged || lost) && `${counted(damaged ?? 0, "record")} damaged, ${count(repaired)} repaired, ${count(lost)} lost`;
  return [shortage, damage].map((text) => !!text && h("footer", { class: "bar long" }, h("b", {}, `Replica ${replica}: `), ...prose(text)));
}

/** @param {Shard} shard */
export function shard(shard) {
  const about = `led by ${shard.leaf ?? "nobody"} · view ${shard.view} has ${counted(shard.members.length, "member")}, needs ${shard.min_view}`;
  const state = badge(shard.state === "serving" ? "good" : "bad", shard.state ?? "not known");
  return h(
    "div",
    { class: "card shard" },
    h("div", { class: "bar row" }, h("h3", {}, `Shard ${shard.shard}`), state, h("small", { class: "end" }, about)),
    table(
      `Replicas of shard ${shard.shard}`,
      [
        { title: "Replica", class: "long", cell: (it) => h("div", { title: it.path }, `replica-${it.replica}`, h("small", {}, it.address)) },
        { title: "State", class: "long", cell: (it) => replicaState(shard, it) },
        { title: "Area", class: "use", cell: area },
        { title: "Records in area", class: "number", cell: (it) => count(it.records) },
        { title: "SSD files", class: "number", cell: (it) => size(it.ssd_bytes) },
        { title: "Device", class: "device", cell: (it) => h("small", {}, it.device ?? UNKNOWN) },
      ],
      shard.replicas,
    ),
    ...shard.replicas.flatMap(findings),
  );
}

/** @param {Process} process */
function processState({ away, links }) {
  const down = (links ?? []).filter((link) => link.down).map((link) => link.to);
  if (away) return h("div", {}, badge("bad", "unreachable"), h("small", {}, away));
  return down.length > 0 ? badge("warn", `no link to ${down.join(", ")}`) : badge("good", "up");
}

/** @param {Status} status */
export function processes(status) {
  const sorted = status.processes.toSorted((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  return h(
    "div",
    { class: "card" },
    table(
      "Processes",
      [
        { title: "Process", cell: (it) => it.name },
        { title: "State", class: "long", cell: processState },
        { title: "Address", cell: (it) => it.address },
        { title: "Version", cell: (it) => it.version ?? UNKNOWN },
        { title: "Connections", class: "number", cell: (it) => count(it.connections) },
        { title: "Up for", class: "number", cell: (it) => duration(it.uptime_s) },
      ],
      sorted,
    ),
  );
}
