// The traffic graph's page: filters, zoom and legend around the drawing.

/** @import { Graph } from "../views.js" */
import { activeFilter, choice, search } from "../controls.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { icon } from "../icons.js";
import { redraw, urlWith } from "../router.js";
import { empty, stateIcon } from "../widgets.js";
import { details } from "./graph-details.js";
import { drawing } from "./graph-drawing.js";
import { handleKey } from "./graph-keys.js";

const ZOOM_STEP = 1.25;
const ZOOM_MIN = 0.3;
const ZOOM_MAX = 2;
/** The highest `limit` that the view accepts. */
const LAYER_BOXES_MAX = 100;

/** The scale of the drawing; null fits it to the page's width. @type {number | null} */
let zoom = null;
/** @type {string | undefined} */
let revealed;

/** @type {import("../page.js").Page<Graph>} */
export const graph = {
  title: "Traffic graph",
  summary: "Requests and errors from listeners to endpoints",
  parameters: ["search", "focus", "show", "node", "limit"],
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
    const more = !parameters.has("limit") && h("a", { href: urlWith({ limit: LAYER_BOXES_MAX }) }, "Show more");
    reveal(selected?.id);
    return h(
      "section.card.graph",
      { onkeydown: (/** @type {KeyboardEvent} */ event) => handleKey(event, data) },
      h(
        "header",
        {},
        h("div.key", {}, legend),
        hidden > 0 && h("span.detail", {}, `${format.whole(hidden)} more not shown. Search to find them. `, more),
        zoomButtons(data),
      ),
      h("div.canvas", { key: "canvas" }, drawing(data, selected, zoom)),
      selected && details(data, selected),
    );
  },
};

/** Scrolls to a box once, when it is selected, and leaves scrolling to the user afterwards. @param {string} [id] */
function reveal(id) {
  if (id === revealed) return;
  revealed = id;
  requestAnimationFrame(() => document.querySelector(".box.selected")?.scrollIntoView({ block: "nearest" }));
}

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
