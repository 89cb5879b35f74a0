// The recent failed requests of all nodes.

/** @import { ErrorRow, Errors } from "../views.js" */
import { activeFilter, choice, search } from "../controls.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { urlWith } from "../router.js";
import { badge, detail, empty, omitted, table } from "../widgets.js";

/** @type {import("../page.js").Page<Errors>} */
export const errors = {
  title: "Failed requests",
  summary: "The most recent failures on every node, without an access log",
  parameters: ["search", "status", "node", "cluster", "request_id"],
  controls: () => [
    search("Search paths, reasons and request ids"),
    choice("status", "Status", [["", "All"], ["errors", "Errors"], ["4xx", "4xx"]]),
    activeFilter("node", "Node"),
    activeFilter("cluster", "Cluster"),
    activeFilter("request_id", "Request id"),
  ],
  render({ requests, omitted: rest }, parameters) {
    const none = parameters.toString() ? "No failed requests match" : "No recent failed requests";
    if (requests.length === 0) return h("section.card", {}, empty(none));
    const rows = table(requests, (row) => `${row.node} ${row.time_ms} ${row.request_id}`, [
      { title: "Time", class: "short", cell: ended },
      { title: "Status", class: "narrow", cell: status },
      { title: "Request", cell: request },
      { title: "Reason", cell: (row) => [reason(row), detail(routing(row))] },
      { title: "Upstream", cell: upstream },
      { title: "Node", cell: (row) => [filterLink("node", row.node), detail(row.client && `from ${row.caller || row.client}`)] },
    ]);
    return h("section.card", {}, rows, omitted(rest));
  },
};

/** @param {ErrorRow} row */
function ended({ time_ms, duration_ms }) {
  return [h("time", { title: format.date(time_ms) }, format.clock(time_ms)), detail(format.latency(duration_ms))];
}

/** @param {ErrorRow} row */
function status({ status, grpc_status, method, protocol, is_client_error, flags }) {
  const text = grpc_status ? `gRPC ${grpc_status}` : String(status || (method ? "no response" : protocol));
  return [badge(text, is_client_error ? "warn" : "bad"), detail(flags.join(" "))];
}

/** A 0.2 node gives no reason for a route's own response. @param {ErrorRow} row */
function reason({ cause, reason, endpoint }) {
  const text = reason || (endpoint ? "sent by the upstream" : "sent by the route or a filter");
  return cause ? `${cause}: ${text}` : text;
}

/** @param {ErrorRow} row */
function upstream({ cluster, endpoint, instance, attempts }) {
  const target = instance ? locate(instance, endpoint) : endpoint;
  return [filterLink("cluster", cluster), detail(target, attempts > 1 && `, ${attempts} attempts`)];
}

/**
 * The endpoint of an instance is `NODE/ADDRESS`, and an instance has its node's name by default.
 * @param {string} instance @param {string} endpoint
 */
function locate(instance, endpoint) {
  const [node, ...address] = endpoint.split("/");
  return `instance ${instance}${node === instance ? "" : ` on ${node}`} at ${address.join("/")}`;
}

/** @param {ErrorRow} row */
function request({ method, host, path, request_id, trace_id }) {
  const target = method ? `${method} ${host}${path}` : host || "connection";
  const ids = [request_id && detail(filterLink("request_id", request_id)), trace_id && detail(`trace ${trace_id}`)];
  return [h("span.mono", {}, target), ...ids];
}

/** @param {ErrorRow} row */
function routing({ listener, virtual_host, route }) {
  return [listener, virtual_host, route && `route ${route}`].filter(Boolean).map(format.shortName).join(" › ");
}

/** @param {string} name @param {string} value */
function filterLink(name, value) {
  return value ? h("a", { href: urlWith({ [name]: value }) }, format.shortName(value)) : format.NONE;
}
