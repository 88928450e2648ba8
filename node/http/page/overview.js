// The view of the cluster.

import { get, Problem } from "./api.js";
import * as cluster from "./cluster.js";
import { badge, h, notice, update } from "./dom.js";
import { listed } from "./format.js";
import { lags } from "./kafka.js";
import { busiest, nodes } from "./nodes.js";
import { clusterRates, note, ownRates } from "./rates.js";

/** @import { Kafka, Recent, Status } from "./types.js" */
/** @import { View } from "./view.js" */

/** What a node waits for before it serves, such as a cluster. @param {AbortSignal} signal */
async function startingProblem(signal) {
  /** @type {{ problems: { reason: string, detail: string }[] }} */
  const { problems } = await get("health", {}, signal).catch(() => ({ problems: [] }));
  return problems.find((problem) => problem.reason === "starting")?.detail;
}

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
    const ask = (/** @type {string} */ path) => get(path, {}, signal);
    /** @type {[Status, Recent, Kafka] | string} */
    const answer = await Promise.all([ask("v1/status"), ask("metrics/recent"), ask("metrics/kafka")]).catch(async (error) => {
      const awaited = error instanceof Problem && error.code === "unavailable" && (await startingProblem(signal));
      if (awaited) return awaited;
      if (!signal.aborted) update(health);
      throw error;
    });
    if (typeof answer === "string") {
      details.hidden = true;
      update(health, badge("warn", "Waiting"));
      update(troubles, notice("warn", "This node does not serve yet:", answer));
      return update(parts);
    }
    const [status, recent, kafka] = answer;
    details.hidden = !status.nodes;
    const isOneProcess = status.positions.every((position) => !position.address);
    note(status);
    update(health, cluster.health(status));
    update(about, `${status.process} · version ${status.version} · cluster ${status.cluster.slice(0, 8)}`);
    update(troubles, ...cluster.troubles(status));
    const section = (/** @type {string} */ title, /** @type {Node[]} */ ...content) =>
      h("section", { class: "stack" }, h("h2", {}, title), ...content);
    const own = `Rates at ${status.process}, for ${listed("shard", recent.shards)}`;
    const layout = [section("Sequencers", cluster.tree(status)), section("Shards", ...status.shards.map(cluster.shard))];
    update(tree, ...(status.nodes ? layout : []));
    update(
      parts,
      status.nodes && section("Nodes", nodes(status)),
      cluster.totals(status),
      !isOneProcess && section("Rates of the cluster, while this page is open", clusterRates()),
      !!status.load?.busiest.length && section("Busiest colors", busiest(status.load.busiest)),
      recent.shards.length > 0 && section(isOneProcess ? "Rates" : own, ownRates(recent.samples)),
      kafka.lags.length > 0 && section("Kafka consumer groups", lags(kafka)),
      ...(status.nodes ? [] : layout),
      !isOneProcess && !status.nodes && section("Processes", cluster.processes(status)),
    );
  });
  return h("div", { class: "row" }, h("h1", { tabindex: -1 }, "Cluster"), health, about);
}
