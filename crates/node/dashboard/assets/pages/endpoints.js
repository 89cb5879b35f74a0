// Every endpoint, with the verdict of each node that checks it.

/** @import { EndpointRow, Endpoints } from "../views.js" */
import { activeFilter, choice, search } from "../controls.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import {
  TRAFFIC_COLUMNS, badge, card, describeEndpoints, detail, empty, endpointTotal, link, omitted, stateIcon, table,
} from "../widgets.js";

/** Every node checks a Unix socket for itself, so an endpoint can have hundreds of verdicts. */
const VERDICTS_MAX = 8;

/** @type {import("../page.js").Page<Endpoints>} */
export const endpoints = {
  title: "Endpoints",
  summary: "Health checks and outlier ejections, worst first",
  parameters: ["search", "state", "cluster"],
  controls: () => [
    search("Search clusters and addresses"),
    choice("state", "State", [["", "All"], ["problems", "Problems"], ["healthy", "Healthy"], ["unknown", "Unchecked"]]),
    activeFilter("cluster", "Cluster"),
  ],
  render({ endpoints: rows, counts, omitted: rest }) {
    if (rows.length === 0) return h("section.card", {}, empty("No endpoints match"));
    return card(
      { title: format.plural(endpointTotal(counts), "endpoint"), aside: detail(describeEndpoints(counts)) },
      table(rows, (row) => `${row.cluster} ${row.address}`, [
        { title: "State", class: "narrow", cell: (row) => badge(row.state === "unknown" ? "unchecked" : row.state) },
        { title: "Cluster", cell: (row) => link("graph", clusterFocus(row), format.shortName(row.cluster)) },
        { title: "Address", cell: (row) => [h("span.mono", {}, row.address), detail(row.zone)] },
        { title: "Cause", cell: causes },
        { title: "Verdict of each prober", cell: verdicts },
        // Latency is not measured per endpoint.
        ...TRAFFIC_COLUMNS.slice(0, 3),
      ]),
      omitted(rest),
    );
  },
};

/** @param {EndpointRow} row */
function clusterFocus({ cluster }) {
  return { focus: `cluster:${cluster}`, selected: `cluster:${cluster}` };
}

/** A 0.6 server sends no causes. @param {EndpointRow} row */
function causes({ causes = [] }) {
  if (causes.length === 0) return h("span.quiet", {}, format.NONE);
  return causes.map(({ message, nodes }) => h("div", {}, message, detail(`from ${format.some(nodes, 3)}`)));
}

/** @param {EndpointRow} row */
function verdicts({ probes, ejections }) {
  const failingFirst = [...probes].sort((a, b) => Number(a.healthy) - Number(b.healthy));
  const chips = failingFirst
    .slice(0, VERDICTS_MAX)
    .map(({ node, healthy }) => h("span.chip", { key: node }, stateIcon(healthy ? "healthy" : "unhealthy"), node));
  const rest = probes.length - VERDICTS_MAX;
  const ejectors = ejections.map((by) => `${by.node} (${by.reason}, ${format.duration(by.remaining_ms)} left)`);
  return [
    probes.length > 0 ? h("div.chips", {}, chips, rest > 0 && `and ${rest} more`) : h("span.quiet", {}, format.NONE),
    ejections.length > 0 && detail(`Ejected by ${format.some(ejectors, 3)}`),
  ];
}
