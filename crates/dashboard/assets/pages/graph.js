// The traffic graph's page: filters, zoom and legend around the drawing.

/** @import { Graph } from "../views.js" */
import { activeFilter, choice, search } from "../controls.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { icon } from "../icons.js";
import { redraw } from "../router.js";
import { empty, stateIcon } from "../widgets.js";
import { details } from "./graph-details.js";
import { drawing } from "./graph-drawing.js";
import { handleKey } from "./graph-keys.js";

const ZOOM_STEP = 1.25;
const ZOOM_MIN = 0.3;
const ZOOM_MAX = 2;

/** The scale of the drawing; null fits it to the page's width. @type {number | null} */
let zoom = null;

/** @type {import("../page.js").Page<Graph>} */
export const graph = {
  title: "Traffic graph",
  summary: "From listeners to endpoints, with the traffic of all nodes",
  parameters: ["search", "focus", "show", "node"],
  controls: () => [
    search("Search the graph"),
    choice("show", "Show", [["", "All"], ["active", "With traffic"], ["problems", "Problems"]]),
    activeFilter("focus", "Focus"),
    activeFilter("node", "Node"),
  ],
  render(data, parameters) {
    if (data.nodes.length === 0) {
      const hint = "Listeners, routes and clusters appear here after `skein apply`.";
      return h("section.card", {}, parameters.toString() ? empty("Nothing matches") : empty("No config yet", hint));
    }
    const selected = data.nodes.find((node) => node.id === parameters.get("selected"));
    const hidden = data.layers.reduce((sum, layer) => sum + layer.omitted, 0);
    const legend = ["healthy", "degraded", "failing", "idle"].map((health) => h("span", {}, stateIcon(health), health));
    return h(
      "section.card.graph",
      { onkeydown: (/** @type {KeyboardEvent} */ event) => handleKey(event, data) },
      h(
        "header",
        {},
        h("div.key", {}, legend),
        hidden > 0 && h("span.detail", {}, `${format.whole(hidden)} more not shown. Search or focus to see them.`),
        zoomButtons(data),
      ),
      h("div.canvas", { key: "canvas" }, drawing(data, selected, zoom)),
      selected && details(data, selected),
    );
  },
};

/** @param {Graph} data */
function zoomButtons(data) {
  /** @param {import("../icons.js").IconName} name @param {string} label @param {number | null} factor */
  const button = (name, label, factor) => {
    const onclick = () => {
      const current = zoom ?? (document.querySelector(".canvas > svg")?.clientWidth ?? data.width) / data.width;
      zoom = factor && Math.min(Math.max(current * factor, ZOOM_MIN), ZOOM_MAX);
      redraw();
    };
    return h("button.button", { onclick, title: label, "aria-label": label }, icon(name));
  };
  return h(
    "div.zoom",
    { key: "zoom" },
    button("minus", "Zoom out", 1 / ZOOM_STEP),
    button("fit", "Fit to width", null),
    button("plus", "Zoom in", ZOOM_STEP),
  );
}
