// Renders the nodes of a `flexlog serve` cluster, what placement does, and the single points of failure.

import { colorLink } from "./colors.js";
import { badge, h, notice, prose, table } from "./dom.js";
import { colorName, count, latency, size, UNKNOWN } from "./format.js";

/** @import { ClusterNode, Load, Status } from "./types.js" */

/** The notice about nodes that do not answer. @param {ClusterNode[]} nodes */
export function unreachable(nodes) {
  const down = nodes.filter((node) => node.away).map((node) => node.name);
  const step =
    down.length === 1
      ? "Start it, or remove it with `flexlog node remove` if it is lost."
      : "Start them, or remove those that are lost with `flexlog node remove`.";
  return down.length > 0 && notice("bad", `No answer from ${down.join(", ")}.`, step);
}

/** @param {ClusterNode} node */
function state({ state, away, behind, slow }) {
  if (slow) return badge("bad", "slow");
  const why = away ?? behind;
  if (why) return h("div", {}, badge("bad", state), h("small", {}, why));
  return badge(state === "up" ? "good" : "warn", state);
}

/** @param {string} title @param {string} text */
function remark(title, text) {
  return h("footer", { class: "bar long" }, h("b", {}, `${title}: `), ...prose(text));
}

/** @param {Status} status */
export function nodes({ nodes = [], placement = [], risks = [], load }) {
  const syncTime = (/** @type {ClusterNode} */ { name }) => {
    const micros = load?.disks[name]?.sync_micros;
    return micros == null ? UNKNOWN : latency(micros / 1e6);
  };
  return h(
    "div",
    { class: "card" },
    table(
      "Nodes",
      [
        { title: "Node", class: "long", cell: (it) => it.name },
        { title: "State", class: "long", cell: state },
        { title: "Address", class: "long", cell: (it) => it.address },
        { title: "Zone", class: "long", cell: (it) => it.zone ?? UNKNOWN },
        { title: "Version", cell: (it) => it.version ?? UNKNOWN },
        { title: "Sync time", class: "number", cell: syncTime },
        { title: "Free disk", class: "number", cell: (it) => size(load?.disks[it.name]?.free_bytes) },
        { title: "Replicas", class: "number", cell: (it) => count(it.replicas) },
        { title: "Leaders", class: "number", cell: (it) => count(it.leaders) },
        { title: "Voter", cell: (it) => (it.voter ? "yes" : "no") },
      ],
      nodes,
    ),
    ...placement.map((text) => remark("Placement", text)),
    ...risks.map((text) => remark("Risk", text)),
  );
}

/** @param {Load["busiest"]} colors */
export function busiest(colors) {
  return h(
    "div",
    { class: "card" },
    table(
      "Busiest colors",
      [
        { title: "Color", class: "long", cell: (it) => h("a", { href: colorLink(it.name) }, colorName(it.name)) },
        { title: "Records", class: "number", cell: (it) => `${count(it.records)}/s` },
        { title: "Bytes", class: "number", cell: (it) => `${size(it.bytes)}/s` },
      ],
      colors,
    ),
  );
}
