// Describes elements as plain objects, and updates the document to match. Elements are reused, so a refresh keeps
// focus, scroll positions and selected text. Strings only ever become text nodes and attribute values.

/**
 * @typedef {Record<string, any>} Props Attributes, `on…` event handlers, `key` (the identity among siblings),
 *   `value` (of a form control) and `style` (an object of CSS properties).
 * @typedef {{ tag: string, props: Props, children: (Tree | string)[] }} Tree
 * @typedef {Tree | string | number | false | null | undefined} Item
 * @typedef {Item | Item[] | (Item | Item[])[]} Content
 */

const SVG = "http://www.w3.org/2000/svg";
/** Control characters other than tab and newline, and those that reorder the text around them. */
const UNPRINTABLE = /(?![\t\n])[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu;

/** @type {WeakMap<Node, Tree>} */
const rendered = new WeakMap();

/**
 * Describes an element. Children that are false, null or undefined are left out.
 * @param {string} selector A tag with optional classes: `span.badge.ok`.
 * @param {Props} [props]
 * @param {...Content} children
 * @returns {Tree}
 */
export function h(selector, props = {}, ...children) {
  const [tag, ...classes] = selector.split(".");
  const className = [...classes, props.class].filter(Boolean).join(" ");
  return { tag, props: { ...props, class: className || null }, children: flatten(children) };
}

/**
 * Makes `content` the children of `root`.
 * @param {Element} root
 * @param {Content} content
 */
export function render(root, content) {
  const focused = document.activeElement;
  updateChildren(root, flatten([content]));
  // Moving an element among its siblings takes the focus from it.
  if (focused !== document.activeElement && (focused instanceof HTMLElement || focused instanceof SVGElement)) {
    focused.focus({ preventScroll: true });
  }
}

/** @param {Content[]} content */
function flatten(content) {
  return content.flat(2).flatMap((/** @type {Item} */ item) => {
    if (item === false || item === null || item === undefined || item === "") return [];
    return [typeof item === "object" ? item : printable(String(item))];
  });
}

/** @param {string} text */
function printable(text) {
  return text.replace(UNPRINTABLE, (character) => `\\u{${character.charCodeAt(0).toString(16)}}`);
}

/** Siblings with the same identity are matched in order. @param {Tree | string | undefined} tree */
function identity(tree) {
  return typeof tree === "object" ? `${tree.tag} ${tree.props.key ?? ""}` : "#text";
}

/** @param {Element} parent @param {(Tree | string)[]} trees */
function updateChildren(parent, trees) {
  /** @type {Map<string, ChildNode[]>} */
  const unused = new Map();
  for (const node of parent.childNodes) {
    const id = identity(rendered.get(node));
    const same = unused.get(id) ?? [];
    same.push(node);
    unused.set(id, same);
  }
  const nodes = trees.map((tree) => unused.get(identity(tree))?.shift() ?? create(parent, tree));
  for (const node of [...unused.values()].flat()) node.remove();
  let next = parent.firstChild;
  nodes.forEach((node, index) => {
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
    update(node, trees[index]);
  });
}

/** @param {Element} parent @param {Tree | string} tree */
function create(parent, tree) {
  if (typeof tree === "string") return document.createTextNode(tree);
  const isSvg = tree.tag === "svg" || parent.namespaceURI === SVG;
  return isSvg ? document.createElementNS(SVG, tree.tag) : document.createElement(tree.tag);
}

/** @param {Node} node @param {Tree | string} tree */
function update(node, tree) {
  if (typeof tree === "string") {
    if (node.nodeValue !== tree) node.nodeValue = tree;
    return;
  }
  const element = /** @type {HTMLElement} */ (node);
  const before = rendered.get(element)?.props ?? {};
  rendered.set(element, tree);
  // The children come first, because a select's value must be among its options.
  updateChildren(element, tree.children);
  for (const name of Object.keys({ ...before, ...tree.props })) {
    if (name !== "key" && before[name] !== tree.props[name]) setProp(element, name, tree.props[name]);
  }
}

/** @param {HTMLElement} element @param {string} name @param {any} value */
function setProp(element, name, value) {
  if (name.startsWith("on") || name === "value") {
    if (Reflect.get(element, name) !== value) Reflect.set(element, name, value ?? null);
  } else if (name === "style") {
    // The content security policy forbids the attribute, but not the object model.
    element.style.cssText = "";
    for (const [property, setting] of Object.entries(value ?? {})) element.style.setProperty(property, setting);
  } else if (value === null || value === undefined || value === false) {
    element.removeAttribute(name);
  } else {
    element.setAttribute(name, value === true ? "" : value);
  }
}
