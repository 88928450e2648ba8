// The view of the cluster.

import { get } from "./api.js";
import * as cluster from "./cluster.js";
import { h, update } from "./dom.js";
import { clusterRates, note, ownRates } from "./rates.js";

/** @import { Recent, Status } from "./types.js" */
/** @import { View } from "./view.js" */

/** Fills the view, and returns its header. @param {View} view */
export function overview(view) {
  const [health, about] = [h("span", { role: "status" }), h("small", { class: "end long" })];
  const troubles = h("div", { class: "stack" });
  const parts = h("div", { class: "stack" }, h("p", { class: "muted" }, "Asking the node…"));
  view.body.append(troubles, parts);
  view.repeat(2, async (signal) => {
    /** @type {[Status, Recent]} */
    const [status, recent] = await Promise.all([get("v1/status", {}, signal), get("metrics/recent", {}, signal)]).catch((error) => {
      if (!signal.aborted) update(health);
      throw error;
    });
    const isOneProcess = status.positions.every((position) => !position.address);
    note(status);
    update(health, cluster.health(status));
    update(about, `${status.process} · version ${status.version} · cluster ${status.cluster.slice(0, 8)}`);
    update(troubles, ...cluster.troubles(status));
    const section = (/** @type {string} */ title, /** @type {Node[]} */ ...content) =>
      h("section", { class: "stack" }, h("h2", {}, title), ...content);
    const own = `Rates at ${status.process}, for shard ${recent.shards.join(" and ")}`;
    update(
      parts,
      cluster.totals(status),
      !isOneProcess && section("Rates of the cluster, while this page is open", clusterRates()),
      recent.shards.length > 0 && section(isOneProcess ? "Rates" : own, ownRates(recent.samples)),
      section("Sequencers", cluster.tree(status)),
      section("Shards", ...status.shards.map(cluster.shard)),
      !isOneProcess && section("Processes", cluster.processes(status)),
    );
  });
  return h("div", { class: "row" }, h("h1", { tabindex: -1 }, "Cluster"), health, about);
}
