// The busiest, most failing or slowest objects of one kind.

import { activeFilter, choice, search } from "../controls.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { TRAFFIC_COLUMNS, bar, detail, empty, link, omitted, stateIcon, table } from "../widgets.js";

/** @type {import("../page.js").Page<import("../views.js").Top>} */
export const top = {
  title: "Top",
  summary: "Where the traffic goes",
  parameters: ["by", "sort", "search", "node"],
  controls: () => [
    search("Search names"),
    choice("by", "Group by", [
      ["node", "Nodes"], ["listener", "Listeners"], ["host", "Hosts"], ["", "Routes"], ["cluster", "Clusters"],
      ["endpoint", "Endpoints"],
    ]),
    choice("sort", "Sort by", [["", "Busiest"], ["errors", "Most errors"], ["latency", "Slowest"]]),
    activeFilter("node", "Node"),
  ],
  render(data) {
    if (data.rows.length === 0) return h("section.card", {}, empty("No matching traffic in the last few seconds"));
    const busiest = Math.max(...data.rows.map((row) => row.traffic.requests_per_second));
    const rows = table(data.rows, (row) => row.name, [
      { title: "Health", class: "narrow", cell: (row) => stateIcon(row.health) },
      {
        title: format.capitalized(data.by),
        cell: ({ name, graph_node: id, detail: text }) => [
          id ? link("graph", { focus: id, selected: id }, format.shortName(name)) : name,
          detail(text),
        ],
      },
      {
        title: "Traffic",
        class: "wide",
        cell: ({ traffic: { requests_per_second: all, errors_per_second: bad, client_errors_per_second: warn } }) =>
          bar([["info", all - bad - warn], ["warn", warn], ["bad", bad]], busiest),
      },
      ...TRAFFIC_COLUMNS,
    ]);
    return h("section.card", {}, rows, omitted(data.omitted));
  },
};
