// Renders the lag of Kafka's consumer groups.

import { h, table } from "./dom.js";
import { count } from "./format.js";

/** @import { Kafka } from "./types.js" */

const MAX_ROWS = 100;

/** @param {Kafka} kafka */
export function lags({ lags, omitted }) {
  const hidden = omitted + Math.max(0, lags.length - MAX_ROWS);
  return h(
    "div",
    { class: "card" },
    table(
      "Consumer groups",
      [
        { title: "Group", class: "long", cell: (it) => it.group },
        { title: "Topic", class: "long", cell: (it) => it.topic },
        { title: "Members", class: "number", cell: (it) => count(it.members) },
        { title: "Partitions", class: "number", cell: (it) => count(it.partitions) },
        { title: "Lag", class: "number", cell: (it) => count(it.lag) },
      ],
      lags.slice(0, MAX_ROWS),
    ),
    hidden > 0 && h("footer", { class: "bar long" }, `${count(hidden)} rows with a smaller lag are left out.`),
  );
}
