// Keyboard control of the traffic graph: the arrow keys move between boxes, and Escape closes the details.

/** @import { Graph, GraphNode } from "../views.js" */
import { currentParameters, navigate, urlWith } from "../router.js";

/** @param {KeyboardEvent} event @param {Graph} graph */
export function handleKey(event, graph) {
  const selected = currentParameters().get("selected");
  if (event.key === "Escape" && selected) {
    navigate(urlWith({ selected: null }));
    focusBox(selected);
    return;
  }
  const id = event.target instanceof SVGElement && event.target.dataset.id;
  const current = graph.nodes.find((node) => node.id === id);
  if (!current || !event.key.startsWith("Arrow") || event.altKey || event.metaKey) return;
  event.preventDefault();
  const distance = (/** @type {GraphNode} */ node) => Math.abs(node.y - current.y);
  const [next] = neighbours(graph, current, event.key).sort((a, b) => distance(a) - distance(b));
  if (next) focusBox(next.id);
}

/**
 * Up and down stay in the column; left and right follow edges.
 * @param {Graph} graph @param {GraphNode} from @param {string} key
 */
function neighbours({ nodes, edges }, from, key) {
  if (key === "ArrowUp") return nodes.filter((node) => node.kind === from.kind && node.y < from.y);
  if (key === "ArrowDown") return nodes.filter((node) => node.kind === from.kind && node.y > from.y);
  const [near, far] = /** @type {("from" | "to")[]} */ (key === "ArrowRight" ? ["from", "to"] : ["to", "from"]);
  const linked = new Set(edges.filter((edge) => edge[near] === from.id).map((edge) => edge[far]));
  if (linked.size > 0) return nodes.filter((node) => linked.has(node.id));
  // Without an edge, any column on that side will do, so that every box can be reached.
  return nodes.filter((node) => (key === "ArrowRight" ? node.x > from.x : node.x < from.x));
}

/** @param {string} id */
function focusBox(id) {
  /** @type {SVGElement | null} */ (document.querySelector(`.box[data-id="${CSS.escape(id)}"]`))?.focus();
}
