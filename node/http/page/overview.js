// The view of the cluster.

import { get } from "./api.js";
import * as cluster from "./cluster.js";
import { badge, h, notice, update } from "./dom.js";
import { nodes } from "./nodes.js";
import { clusterRates, note, ownRates } from "./rates.js";

/** @import { Recent, Status } from "./types.js" */
/** @import { View } from "./view.js" */

/** Fills the view, and returns its header. @param {View} view */
export function overview(view) {
  const [health, about] = [h("span", { role: "status" }), h("small", { class: "end long" })];
  const troubles = h("div", { class: "stack" });
  const parts = h("div", { class: "stack" }, h("p", { class: "muted" }, "Asking the node…"));
  const tree = h("div", { class: "stack" });
  // `update` leaves this element alone, so it stays open across refreshes.
  const details = h("details", { class: "reveal", hidden: true }, h("summary", {}, h("span", {}, "Sequencers and shards")), tree);
  view.body.append(troubles, parts, details);
  view.repeat(2, async (signal) => {
    /** @type {[Status, Recent]} */
    const [status, recent] = await Promise.all([get("v1/status", {}, signal), get("metrics/recent", {}, signal)]).catch((error) => {
      if (!signal.aborted) update(health);
      throw error;
    });
    details.hidden = !status.nodes;
    if (status.waiting) {
      update(health, badge("warn", "Waiting"));
      update(about, `${status.process} · version ${status.version}`);
      update(troubles, notice("warn", "This node has no cluster yet:", status.waiting));
      return update(parts);
    }
    const isOneProcess = status.positions.every((position) => !position.address);
    note(status);
    update(health, cluster.health(status));
    update(about, `${status.process} · version ${status.version} · cluster ${status.cluster.slice(0, 8)}`);
    update(troubles, ...cluster.troubles(status));
    const section = (/** @type {string} */ title, /** @type {Node[]} */ ...content) =>
      h("section", { class: "stack" }, h("h2", {}, title), ...content);
    const own = `Rates at ${status.process}, for shard ${recent.shards.join(" and ")}`;
    const layout = [section("Sequencers", cluster.tree(status)), section("Shards", ...status.shards.map(cluster.shard))];
    update(tree, ...(status.nodes ? layout : []));
    update(
      parts,
      status.nodes && section("Nodes", nodes(status)),
      cluster.totals(status),
      !isOneProcess && section("Rates of the cluster, while this page is open", clusterRates()),
      recent.shards.length > 0 && section(isOneProcess ? "Rates" : own, ownRates(recent.samples)),
      ...(status.nodes ? [] : layout),
      !isOneProcess && !status.nodes && section("Processes", cluster.processes(status)),
    );
  });
  return h("div", { class: "row" }, h("h1", { tabindex: -1 }, "Cluster"), health, about);
}
