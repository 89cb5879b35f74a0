// The panel below the traffic graph that describes the selected box.

/** @import { Graph, GraphEdge, GraphNode } from "../views.js" */
import { h } from "../dom.js";
import * as format from "../format.js";
import { icon } from "../icons.js";
import { urlWith } from "../router.js";
import {
  TRAFFIC_COLUMNS, badge, describeEndpoints, detail, facts, link, message, notice, stateIcon, table, toneOf,
} from "../widgets.js";
import { LAYER_NAMES } from "./graph-drawing.js";

/** @param {Graph} graph @param {GraphNode} node */
export function details(graph, node) {
  const figures = facts([
    ...TRAFFIC_COLUMNS.map(({ title, cell }) => /** @type {[string, any]} */ ([title, cell(node)])),
    ["Endpoints", node.endpoints && describeEndpoints(node.endpoints)],
    ["Filters", node.filters.join(", ")],
  ]);
  return h(
    "aside.details",
    { "aria-label": "Details of the selected box" },
    h(
      "header",
      {},
      h("h2", {}, h("span.quiet", {}, `${format.capitalized(LAYER_NAMES[node.kind])} `), node.label),
      badge(node.health),
      detail(node.detail),
      links(node),
      h("a.button", { href: urlWith({ selected: null }), "aria-label": "Close the details" }, icon("close")),
    ),
    h(
      "div.columns",
      {},
      h("div", {}, node.reason && notice(toneOf(node.health), message(node.reason)), figures),
      connections(graph, "From", graph.edges.filter((edge) => edge.to === node.id), "from"),
      connections(graph, "To", graph.edges.filter((edge) => edge.from === node.id), "to"),
    ),
  );
}

/** @param {GraphNode} node */
function links({ id, kind, label, resource }) {
  const cluster = kind === "cluster" ? id.slice("cluster:".length) : null;
  const upstream = cluster ? { cluster } : kind === "endpoint" && { search: label };
  return h(
    "div.links",
    {},
    h("a", { href: urlWith({ focus: id, search: null }) }, "Focus"),
    upstream && [link("endpoints", upstream, "Health checks"), link("errors", upstream, "Failed requests")],
    resource && link("config", { resource }, "Config"),
  );
}

/** @param {Graph} graph @param {string} title @param {GraphEdge[]} edges @param {"from" | "to"} end */
function connections({ nodes }, title, edges, end) {
  if (edges.length === 0) return null;
  const name = (/** @type {GraphEdge} */ edge) => [
    stateIcon(edge.health),
    h("a", { href: urlWith({ selected: edge[end] }) }, nodes.find((node) => node.id === edge[end])?.label),
    edge.label && h("span.quiet", {}, ` ${edge.label}`),
  ];
  return table(edges, (edge) => edge[end], [{ title, cell: name }, ...TRAFFIC_COLUMNS.slice(0, 2)]);
}
