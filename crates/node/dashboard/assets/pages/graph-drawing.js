// Draws the traffic graph as SVG, at the positions that the node has computed.

/** @import { Graph, GraphEdge, GraphNode, Layer } from "../views.js" */
import { h } from "../dom.js";
import * as format from "../format.js";
import { icon } from "../icons.js";
import { navigate, urlWith } from "../router.js";
import { endpointTotal, toneOf } from "../widgets.js";

/** @type {Record<Layer, string>} */
export const LAYER_NAMES = {
  listener: "listener", virtual_host: "virtual host", route: "route", cluster: "cluster", endpoint: "endpoint",
};

/** The space around the layout. That at the top has the titles of the columns. */
const MARGIN = { top: 36, side: 16, bottom: 16 };
/** Fitting to the page stops at this scale, below which text is unreadable; the rest scrolls. */
export const FIT_SCALE_MIN = 0.7;
/** With more edges than this, animation would keep the browser busy. */
export const ANIMATED_EDGES_MAX = 120;
const TEXT_LEFT = 32;
const TEXT_RIGHT = 6;
/** The weights and sizes of graph.css, for measuring. */
const FONTS = { name: "600 12.5px", note: "11px", label: "600 10.5px" };
const FONT_FAMILY = getComputedStyle(document.body).fontFamily;
const ruler = /** @type {OffscreenCanvasRenderingContext2D} */ (new OffscreenCanvas(0, 0).getContext("2d"));
ruler.textRendering = "geometricPrecision";

/** @param {Graph} graph @param {GraphNode | undefined} selected @param {number | null} zoom */
export function drawing(graph, selected, zoom) {
  const { nodes, edges } = graph;
  const width = graph.width + 2 * MARGIN.side;
  const related = selected && pathsThrough(edges, selected.id);
  const isDimmed = (/** @type {GraphEdge} */ edge) => Boolean(related && !related.edges.has(edge));
  const busiest = Math.max(1, ...edges.map((edge) => edge.traffic?.requests_per_second ?? 0));
  const titles = graph.layers.map(({ kind, x, shown, omitted }) => {
    const count = omitted > 0 ? `${shown} of ${format.whole(shown + omitted)}` : shown;
    return h("text.layer", { x, y: -14 }, `${LAYER_NAMES[kind]}s`, h("tspan", { dx: 6 }, count));
  });
  const boxes = nodes.map((node) =>
    box(node, {
      isSelected: node === selected,
      isDimmed: Boolean(related && !related.nodes.has(node.id)),
      isTabStop: node === (selected ?? nodes[0]),
    }),
  );
  const fitted = { "min-width": `${width * FIT_SCALE_MIN}px`, "max-width": `${width}px` };
  return h(
    "svg",
    {
      viewBox: `${-MARGIN.side} ${-MARGIN.top} ${width} ${graph.height + MARGIN.top + MARGIN.bottom}`,
      style: zoom === null ? fitted : { width: `${width * zoom}px` },
      class: edges.length <= ANIMATED_EDGES_MAX && "animated",
      role: "group",
      "aria-label": "Traffic graph. The arrow keys move between boxes, and Enter opens the details.",
    },
    titles,
    h("g", { "aria-hidden": "true" }, edges.map((edge) => line(edge, busiest, isDimmed(edge)))),
    h("g", { "aria-hidden": "true" }, labels(edges.filter((edge) => !isDimmed(edge)))),
    h("g", {}, boxes),
  );
}

/** Everything upstream and downstream of a node. @param {GraphEdge[]} all @param {string} id */
function pathsThrough(all, id) {
  const nodes = new Set([id]);
  const edges = new Set();
  for (const [near, far] of /** @type {const} */ ([["from", "to"], ["to", "from"]])) {
    // A set's iteration includes what is added meanwhile.
    const reached = new Set([id]);
    for (const current of reached) {
      for (const edge of all.filter((edge) => edge[near] === current)) {
        reached.add(edge[far]);
        nodes.add(edge[far]);
        edges.add(edge);
      }
    }
  }
  return { nodes, edges };
}

/** @param {GraphEdge} edge @param {number} busiest @param {boolean} isDimmed */
export function line({ from, to, points, health, traffic }, busiest, isDimmed) {
  const curves = points.slice(1).map(([x, y], index) => {
    const [previousX, previousY] = points[index];
    const middle = (previousX + x) / 2;
    return `C${middle},${previousY} ${middle},${y} ${x},${y}`;
  });
  const d = `M${points[0]}${curves.join("")}`;
  const rate = traffic?.requests_per_second ?? 0;
  return h(
    "g.edge",
    { key: `${from} ${to}`, class: `${toneOf(health)}${isDimmed ? " dimmed" : ""}` },
    h("path", { d, "stroke-width": (1.25 + 3.5 * Math.sqrt(rate / busiest)).toFixed(1) }),
    rate > 0 && h("path.flow", { d }),
  );
}

/**
 * Labels the edges with traffic. Where labels would overlap, errors win, then rate.
 * @param {(GraphEdge & { note?: string })[]} edges A note replaces the share of client errors.
 */
export function labels(edges) {
  const active = edges.flatMap(({ from, to, points, traffic, health, note }) => {
    if (!traffic?.requests_per_second) return [];
    const [[x1, y1], [x2, y2]] = points.slice(-2);
    const { requests_per_second: rate, errors_per_second: errors, client_errors_per_second: clientErrors } = traffic;
    const refusals = clientErrors > 0 && toneOf(health) !== "ok" && `${format.share(clientErrors, rate)} failed`;
    const failure = errors > 0 ? `${format.share(errors, rate)} err` : note || refusals;
    return [{ key: `${from} ${to}`, x: (x1 + x2) / 2, y: (y1 + y2) / 2, rate, errors, failure, health }];
  });
  active.sort((a, b) => b.errors - a.errors || b.rate - a.rate);
  /** @type {typeof active} */
  const placed = [];
  for (const label of active) {
    const clearance = (/** @type {typeof label} */ other) => (label.failure || other.failure ? 27 : 17);
    const collides = placed.some((other) => other.x === label.x && Math.abs(other.y - label.y) < clearance(other));
    if (!collides) placed.push(label);
  }
  return placed.map(({ key, x, y, rate, failure, health }) => {
    const texts = failure ? [format.rate(rate), failure] : [format.rate(rate)];
    const width = 10 + Math.max(...texts.map((text) => measure(text, FONTS.label)));
    const height = 4 + 12 * texts.length;
    return h(
      "g.edge-label",
      { key, class: toneOf(health), transform: `translate(${x} ${y - height / 2})` },
      h("rect", { x: -width / 2, width, height, rx: 6 }),
      texts.map((text, index) => h("text", { y: 11.5 + 12 * index, class: index > 0 && "failure" }, text)),
    );
  });
}

/** @param {GraphNode} node @param {{ isSelected: boolean, isDimmed: boolean, isTabStop: boolean }} state */
function box(node, { isSelected, isDimmed, isTabStop }) {
  const { id, kind, label, x, y, width, height, health, traffic } = node;
  // The path is what tells routes apart, so the kind of match moves to the second line.
  const [, matcher, path] = (kind === "route" && /^(path\w*) (.+)$/.exec(label)) || [];
  const [first, second] = path ? [path, `${matcher}, ${note(node)}`] : [label, note(node)];
  const classes = [toneOf(health), isSelected && "selected", isDimmed && "dimmed", node.is_match && "match"];
  return h(
    "a.box",
    {
      key: id,
      "data-id": id,
      href: urlWith({ selected: id }),
      class: classes.filter(Boolean).join(" "),
      tabindex: isTabStop ? 0 : -1,
      "aria-label": `${LAYER_NAMES[kind]} ${label}, ${health}, ${format.rate(traffic.requests_per_second)}`,
      ondblclick: () => navigate(urlWith({ focus: id, selected: id, search: null })),
    },
    h("title", {}, [label, node.detail, node.reason].filter(Boolean).join("\n")),
    h("rect", { x, y, width, height, rx: 8 }),
    icon(toneOf(health), { x: x + 9, y: y + height / 2 - 8 }),
    boxText(node, first, second),
  );
}

/** @param {GraphNode} node */
function note({ detail, endpoints, traffic }) {
  if (endpoints) {
    const total = endpointTotal(endpoints);
    if (total === 0) return "no endpoints";
    if (total === endpoints.unknown) return `${format.plural(total, "endpoint")}, unchecked`;
    return `${endpoints.healthy + endpoints.unknown} of ${total} available`;
  }
  if (detail) return detail;
  if (traffic.p99_ms !== null) return `p99 ${format.latency(traffic.p99_ms)}`;
  return traffic.requests_per_second > 0 ? format.rate(traffic.requests_per_second) : "no traffic";
}

/**
 * The two lines of a box, shortened to its width.
 * @param {{ x: number, y: number, width: number, height: number }} bounds
 * @param {string} name
 * @param {string} note
 */
export function boxText({ x, y, width, height }, name, note) {
  const [left, middle, widthMax] = [x + TEXT_LEFT, y + height / 2, width - TEXT_LEFT - TEXT_RIGHT];
  return [
    h("text.name", { x: left, y: middle - 3 }, shorten(name, FONTS.name, widthMax)),
    h("text.note", { x: left, y: middle + 12 }, shorten(note, FONTS.note, widthMax)),
  ];
}

/**
 * Cuts out the middle, because similar names usually differ at the end.
 * @param {string} text
 * @param {string} font
 * @param {number} widthMax
 */
function shorten(text, font, widthMax) {
  const width = measure(text, font);
  if (width <= widthMax) return text;
  const characters = [...text];
  for (let half = Math.ceil((characters.length * widthMax) / width / 2); half > 0; half--) {
    const short = `${characters.slice(0, half).join("")}…${characters.slice(-half).join("")}`;
    if (measure(short, font) <= widthMax) return short;
  }
  return "…";
}

/** @param {string} text @param {string} font */
function measure(text, font) {
  ruler.font = `${font} ${FONT_FAMILY}`;
  return ruler.measureText(text).width;
}
