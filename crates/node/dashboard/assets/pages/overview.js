// The overview: quorum, nodes, traffic and whatever needs attention.

/** @import { Chart } from "../chart.js" */
/** @import { Content } from "../dom.js" */
/** @import { NodeRow, Overview, Traffic } from "../views.js" */
/** @import { Tone } from "../widgets.js" */
import { chart } from "../chart.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { icon } from "../icons.js";
import { url } from "../router.js";
import {
  TRAFFIC_COLUMNS, badge, card, describeEndpoints, detail, endpointTotal, link, message, omitted, stateIcon, table,
} from "../widgets.js";
import { rolloutCard } from "./rollout-card.js";

const PROBLEMS_MAX = 6;
const NODES_MAX = 200;

/** @param {number} part @param {Traffic} traffic */
const percentOf = (part, { requests_per_second: all }) => (all > 0 ? (100 * part) / all : null);

/** @type {Chart[]} */
const CHARTS = [
  {
    title: "Requests",
    unit: format.rate,
    series: [{ name: "all listeners", tone: "info", value: (traffic) => traffic.requests_per_second }],
  },
  {
    title: "Errors",
    unit: format.percent,
    series: [
      { name: "5xx and failures", tone: "bad", value: (traffic) => percentOf(traffic.errors_per_second, traffic) },
      { name: "client errors", tone: "warn", value: (traffic) => percentOf(traffic.client_errors_per_second, traffic) },
    ],
  },
  {
    title: "Latency",
    unit: format.latency,
    series: [
      { name: "p99", tone: "info", value: (traffic) => traffic.p99_ms },
      { name: "p50", tone: "ok", value: (traffic) => traffic.p50_ms },
    ],
  },
];

/** @type {import("../page.js").Page<Overview>} */
export const overview = {
  title: "Overview",
  summary: "The whole mesh, with the last 15 minutes of traffic",
  render(data) {
    const nowMs = data.origin.time_ms;
    const timeline = { nowMs, current: data.traffic, samples: data.history, marks: marks(data) };
    return [
      h("div.tiles", { key: "tiles" }, quorumTile(data), nodesTile(data), endpointsTile(data), configTile(data)),
      problems(data),
      h("div.charts", { key: "charts" }, CHARTS.map((spec) => chart(spec, timeline))),
      data.rollout && rolloutCard(data.rollout, nowMs),
      nodes(data),
    ];
  },
};

/** @param {Overview} data */
function marks({ last_change: change, rollout }) {
  const versions = new Map();
  if (rollout) versions.set(rollout.version, rollout.started_ms);
  if (change) versions.set(change.version, change.time_ms);
  return [...versions].map(([version, timeMs]) => ({ timeMs, label: `version ${version} at ${format.clock(timeMs)}` }));
}

/** @param {{ title: string, tone: Tone, href: string }} head @param {string} figure @param {Content} note */
function tile({ title, tone, href }, figure, note) {
  const head = h("header", {}, h("h2", {}, title), icon(tone));
  return h("a.card.tile", { class: tone, href }, head, h("div.figure", {}, figure), detail(note));
}

/** @param {Overview} data */
function quorumTile({ has_quorum, failure_tolerance: spare, voters, leader, nodes }) {
  const head = (/** @type {Tone} */ tone) => ({ title: "Quorum", href: "doctor", tone });
  const failed = ["down", "cut off", "unhealthy"].flatMap((state) => {
    const names = nodes.filter((node) => node.role !== "agent" && node.state === state).map((node) => node.name);
    return names.length > 0 ? `${format.some(names, 3)} ${names.length > 1 ? "are" : "is"} ${state}` : [];
  });
  if (!has_quorum) {
    const note = [...failed, "Reads and writes of keys fail; the proxies keep serving"].join(". ");
    return tile(head("bad"), "No quorum", note);
  }
  const note = [`${format.plural(voters, "server")}, led by ${leader ?? "no node"}`, ...failed].join("; ");
  if (spare === null) return tile(head("idle"), "Available", "The members are not known yet");
  if (voters === 1) return tile(head("info"), "One server: survives no failure", "Three servers survive 1 failure");
  if (voters === 2) return tile(head("warn"), "Two servers: both must run", `${note}. Add a third server`);
  const survives = `survives ${spare > 0 ? format.plural(spare, "failure") : "no further failure"}`;
  const isWhole = spare >= Math.floor((voters - 1) / 2);
  return tile(head(isWhole ? "ok" : "warn"), `${isWhole ? "Healthy" : "Degraded"}: ${survives}`, note);
}

/** @param {Overview} data */
function nodesTile({ nodes }) {
  const count = (/** @type {string} */ state) => nodes.filter((node) => node.state === state).length;
  const states = [...new Set(nodes.map((node) => node.state))].sort();
  const tone = count("down") + count("cut off") + count("refused") > 0 ? "bad" : count("stale") > 0 ? "warn" : "ok";
  return tile(
    { title: "Nodes", tone, href: url("events", { kind: "node" }) },
    `${format.whole(nodes.length - count("down"))} of ${format.whole(nodes.length)} up`,
    states.map((state) => `${format.whole(count(state))} ${state}`).join(", "),
  );
}

/** @param {Overview} data */
function endpointsTile({ endpoints, clusters }) {
  const total = endpointTotal(endpoints);
  const out = endpoints.unhealthy + endpoints.ejected;
  const tone = total === 0 ? "idle" : out === 0 ? "ok" : out === total ? "bad" : "warn";
  return tile(
    { title: "Endpoints", tone, href: "endpoints" },
    `${format.whole(total - out)} of ${format.whole(total)} available`,
    total > 0 ? describeEndpoints(endpoints) : format.plural(clusters, "cluster"),
  );
}

/** @param {Overview} data */
function configTile({ config_revision: version, last_change: change, origin }) {
  const head = { title: "Config", tone: /** @type {Tone} */ ("info"), href: "history" };
  if (version === 0) return tile(head, "None yet", message("Add some with `skein apply -f FILE`"));
  const note = change && `${format.relative(change.time_ms, origin.time_ms)} by ${format.author(change.author)}`;
  return tile(head, `Version ${version}`, note);
}

/** @param {Overview} data */
function problems({ problems, origin }) {
  if (problems.length === 0) return null;
  const items = problems.slice(0, PROBLEMS_MAX).map((problem) => {
    const { code, since_ms, change, command, graph_node: id } = problem;
    const after = change ? `, after version ${change.version}` : "";
    const about = `${code}, began ${format.relative(since_ms, origin.time_ms)}${after}. Next: \`${command}\``;
    return h(
      "li", {}, stateIcon(problem.severity), h("div", {}, message(problem.message), detail(message(about))),
      id && link("graph", { focus: id, selected: id }, "Show in graph"),
    );
  });
  const rest = omitted(problems.length - PROBLEMS_MAX, "The doctor lists them.");
  return card({ title: "Needs attention" }, h("ul.problems", {}, items), rest);
}

/** @param {Overview} data */
function nodes({ nodes, mesh_id, cluster_version }) {
  const isWell = (/** @type {NodeRow} */ node) => Number(["synced", "waiting"].includes(node.state));
  const rows = [...nodes].sort((a, b) => isWell(a) - isWell(b)).slice(0, NODES_MAX);
  const name = (/** @type {NodeRow} */ node) => [
    link("graph", { node: node.name }, node.name),
    node.problems.map((problem) => detail(message(problem))),
  ];
  return card(
    { title: "Nodes", aside: detail(`Mesh ${mesh_id}`, cluster_version && `, cluster version ${cluster_version}`) },
    table(rows, (node) => node.name, [
      { title: "Node", cell: name },
      { title: "State", cell: (node) => badge(node.state, node.state === "unknown" ? "warn" : undefined) },
      { title: "Role", class: "short", cell: (node) => node.role },
      { title: "Zone", cell: (node) => node.zone || format.NONE },
      { title: "Skein", class: "short", cell: (node) => node.version },
      { title: "Config", class: "number", cell: (node) => node.config_revision },
      { title: "Load", class: "number", cell: (node) => (node.traffic ? `${node.load_percent}%` : format.NONE) },
      ...TRAFFIC_COLUMNS,
    ]),
    omitted(nodes.length - NODES_MAX, "Nodes with problems are listed first."),
  );
}
