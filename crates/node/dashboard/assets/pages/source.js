// Config text: a resource as YAML, and the diffs of a change.

/** @import { ResourceChange } from "../views.js" */
import { h } from "../dom.js";
import * as format from "../format.js";
import { badge, card, omitted } from "../widgets.js";

/** More lines than this would make every refresh slow. */
const LINES_MAX = 3000;
/** @type {Record<string, string>} */
const DIFF_LINES = { "+": "added", "-": "removed", "@": "hunk" };

/** @param {string} text */
export function yaml(text) {
  return lines(text, (line) => {
    const [, indent, key, rest] = /^(\s*(?:- )*)([\w.-]+)(:(?: .*)?)$/.exec(line) ?? [];
    return h("span", {}, key ? [indent, h("span.key", {}, key), rest] : line, "\n");
  });
}

/** @param {string} diff */
export function unified(diff) {
  return lines(diff, (line) => h("span", { class: DIFF_LINES[line.charAt(0)] }, line, "\n"));
}

/** @param {ResourceChange} change */
export function changeCard({ resource, action, diff }) {
  const body = diff === null ? h("p.omitted", {}, "The change is too large to show every diff here.") : unified(diff);
  return card({ title: format.shortName(resource), aside: badge(action) }, body);
}

/** @param {string} text @param {(line: string) => import("../dom.js").Tree} draw */
function lines(text, draw) {
  const all = text.replace(/\n$/, "").split("\n");
  return [
    h("pre.source", { tabindex: 0 }, all.slice(0, LINES_MAX).map(draw)),
    omitted(all.length - LINES_MAX, "The skein config commands print every line."),
  ];
}
