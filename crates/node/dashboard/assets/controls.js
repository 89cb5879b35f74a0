// Filters above a page. Each one shows and changes a parameter of the URL.

import { h } from "./dom.js";
import { icon } from "./icons.js";
import { currentParameters, type, urlWith } from "./router.js";

/** The box that the `/` key focuses. @param {string} label */
export function search(label) {
  const input = h("input", {
    id: "search",
    type: "search",
    placeholder: label,
    "aria-label": label,
    autocomplete: "off",
    spellcheck: "false",
    value: currentParameters().get("search") ?? "",
    oninput: (/** @type {{ target: HTMLInputElement }} */ event) => type("search", event.target.value),
  });
  return h("label.search", {}, icon("explain"), input, h("kbd", { "aria-hidden": "true" }, "/"));
}

/**
 * A row of alternatives.
 * @param {string} name The parameter.
 * @param {string} label
 * @param {[string, string][]} options Values and their labels; the empty value is the default.
 */
export function choice(name, label, options) {
  const current = currentParameters().get(name) ?? "";
  const option = (/** @type {[string, string]} */ [value, text]) =>
    h("a", { href: urlWith({ [name]: value }), "aria-current": value === current && "true" }, text);
  return h("div.choice", { key: name, role: "group", "aria-label": label }, options.map(option));
}

/** A filter that a link has set, with a way to remove it. @param {string} name @param {string} label */
export function activeFilter(name, label) {
  const value = currentParameters().get(name);
  if (!value) return null;
  const props = { key: name, href: urlWith({ [name]: null }), title: "Remove this filter" };
  return h("a.filter", props, h("span", {}, `${label}: ${value}`), icon("close"));
}
