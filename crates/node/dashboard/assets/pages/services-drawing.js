// Draws the calls between services as SVG, at the positions that the node has computed.

/** @import { CallRow, ServiceRow, Services } from "../views.js" */
import { h } from "../dom.js";
import * as format from "../format.js";
import { icon } from "../icons.js";
import { urlWith } from "../router.js";
import { toneOf } from "../widgets.js";
import { ANIMATED_EDGES_MAX, FIT_SCALE_MIN, boxText, labels, line } from "./graph-drawing.js";

const MARGIN = 16;
const ARROW = { length: 9, halfWidth: 5 };

/** @param {Services} data @param {string | null} focus */
export function drawing(data, focus) {
  const calls = data.calls.filter((call) => call.points.length > 0);
  const edges = calls.map((call) => ({ ...call, from: call.caller, to: call.service, label: "", note: denials(call) }));
  const busiest = Math.max(1, ...calls.map((call) => call.traffic.requests_per_second));
  const width = data.width + 2 * MARGIN;
  return h(
    "svg",
    {
      viewBox: `${-MARGIN} ${-MARGIN} ${width} ${data.height + 2 * MARGIN}`,
      style: { "min-width": `${width * FIT_SCALE_MIN}px`, "max-width": `${width}px` },
      class: edges.length <= ANIMATED_EDGES_MAX && "animated",
      role: "group",
      "aria-label": "Call graph. The table below lists the same calls.",
    },
    h("g", { "aria-hidden": "true" }, edges.map((edge) => line(edge, busiest, false))),
    h("g", { "aria-hidden": "true" }, calls.map(arrow)),
    h("g", { "aria-hidden": "true" }, labels(edges)),
    h("g", {}, data.services.map((service) => box(service, service.name === focus))),
  );
}

/** @param {CallRow} call */
function denials({ traffic, denied_per_second: denied, would_deny_per_second: wouldDeny }) {
  const share = (/** @type {number} */ part) => format.share(part, traffic.requests_per_second);
  if (denied > 0) return `${share(denied)} denied`;
  return wouldDeny > 0 ? `${share(wouldDeny)} dry run` : "";
}

/** Calls in a cycle lead to the left, so a line alone does not show its direction. @param {CallRow} call */
function arrow({ caller, service, points, health }) {
  const [[previousX], [x, y]] = points.slice(-2);
  const back = x > previousX ? -ARROW.length : ARROW.length;
  const d = `M${x},${y}l${back},${ARROW.halfWidth}v${-2 * ARROW.halfWidth}z`;
  return h("path.arrow", { key: `${caller} ${service}`, class: toneOf(health), d });
}

/** @param {ServiceRow} service @param {boolean} isFocus */
function box({ name, protocol, segments, health, traffic, bounds }, isFocus) {
  if (!bounds) return null;
  const [x, y, width, height] = bounds;
  const rate = traffic.requests_per_second;
  const kind = protocol ?? (name === "edge" ? "edge listeners" : "not in the config");
  const note = [kind, rate > 0 && format.rate(rate), ...segments].filter(Boolean).join(", ");
  return h(
    "a.box",
    {
      key: name,
      href: urlWith({ focus: isFocus ? null : name, search: null }),
      class: `${toneOf(health)}${isFocus ? " selected" : ""}`,
      "aria-label": `${name}, ${health}, ${note}`,
    },
    h("title", {}, `${name}\n${note}`),
    h("rect", { x, y, width, height, rx: 8 }),
    icon(toneOf(health), { x: x + 9, y: y + height / 2 - 8 }),
    boxText({ x, y, width, height }, name, note),
  );
}
