// The store's keys: the folders and keys with a prefix, the matches of a search, a history, or one key.

/** @import { Key, KeyListing, KeyName, KeyRow, KeyValue, Keys } from "../views.js" */
import { h } from "../dom.js";
import * as format from "../format.js";
import { icon } from "../icons.js";
import { navigate, url, urlWith } from "../router.js";
import { card, detail, empty, facts, link, message, table } from "../widgets.js";
import { target } from "./keys-change.js";
import { editor, outcome, startEdit } from "./keys-editor.js";
import { historyCards } from "./keys-history.js";

/** How much of a name that is too long to open is shown. */
const EXCERPT_LENGTH = 100;
/** The parameters that select a prefix or a key. */
const SELECTORS = ["prefix", "prefix_base64", "key", "key_base64"];

/** @type {import("../page.js").Page<Keys>} */
export const keys = {
  title: "Keys",
  summary: "The keys that your login may read; reload to see changes",
  isStatic: true,
  parameters: [...SELECTORS, "from_base64", "from_revision", "value", "search", "history"],
  controls: (parameters) => [form(parameters), searchForm(parameters), tabs(parameters)],
  render({ path, listing, matches, key, history, can_edit, origin }, parameters) {
    const isContinued = parameters.has("from_base64");
    const content = editor() ?? [
      listing && listingCard(listing, isContinued, "key"),
      matches && listingCard(matches, isContinued, "matching key"),
      key && keyCards(key, path[path.length - 1]),
      history && historyCards(history, can_edit, origin.time_ms),
    ];
    return [breadcrumbs(path), outcome(), ...content];
  },
};

/** @param {URLSearchParams} parameters */
function selection(parameters) {
  return Object.fromEntries([...parameters].filter(([name]) => SELECTORS.includes(name)));
}

/** Shown without data too, because a deleted key has only a history. @param {URLSearchParams} parameters */
function tabs(parameters) {
  const tab = (/** @type {string} */ text, /** @type {string | null} */ history) => {
    const href = url("keys", { ...selection(parameters), history });
    return h("a", { href, "aria-current": parameters.get("history") === history && "true" }, text);
  };
  return h("div.choice", { role: "group", "aria-label": "View" }, tab("Current", null), tab("History", "true"));
}

/** @param {URLSearchParams} parameters */
function searchForm(parameters) {
  const { prefix, prefix_base64 } = selection(parameters);
  const onsubmit = (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    const search = String(new FormData(/** @type {HTMLFormElement} */ (event.target)).get("search"));
    navigate(url("keys", { prefix, prefix_base64, search }));
  };
  const label = "Text in a name or value";
  const props = { name: "search", placeholder: label, "aria-label": label, autocomplete: "off", spellcheck: "false" };
  return h(
    "form.key-search",
    { onsubmit },
    h("input", { ...props, value: parameters.get("search") ?? "" }),
    h("button.button", {}, prefix || prefix_base64 ? "Search prefix" : "Search"),
  );
}

/** Searches on Enter, because each listing makes a server count keys. @param {URLSearchParams} parameters */
function form(parameters) {
  const onsubmit = (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    const text = String(new FormData(/** @type {HTMLFormElement} */ (event.target)).get("text"));
    navigate(url("keys", { [event.submitter?.getAttribute("name") ?? "prefix"]: text }));
  };
  const input = h("input", {
    id: "search",
    name: "text",
    placeholder: "Prefix or key",
    "aria-label": "Prefix or key",
    autocomplete: "off",
    spellcheck: "false",
    value: parameters.get("key") ?? parameters.get("prefix") ?? "",
  });
  return h(
    "form.key-search",
    { onsubmit },
    h("label.search", {}, icon("explain"), input, h("kbd", { "aria-hidden": "true" }, "/")),
    h("button.button", { name: "prefix" }, "List prefix"),
    h("button.button", { name: "key" }, "Open key"),
  );
}

/** @param {KeyName[]} path */
function breadcrumbs(path) {
  const parts = path.map((name, index) =>
    index < path.length - 1 ? link("keys", target("prefix", name), name.label) : h("strong", {}, name.label),
  );
  return path.length > 0 && h("p.key-path", {}, link("keys", {}, "All keys"), parts);
}

/** @param {KeyListing} listing @param {boolean} isContinued @param {string} noun */
function listingCard({ rows, count, next_base64 }, isContinued, noun) {
  const pages = [
    isContinued && h("a", { key: "first", href: urlWith({ from_base64: null }) }, "First page"),
    next_base64 && h("a", { href: urlWith({ from_base64: next_base64 }), onclick: () => scrollTo(0, 0) }, "Next page"),
  ];
  const body = table(rows, (row) => `${row.kind} ${row.name.base64}`, [
    { title: "Name", cell: rowName },
    { title: "Version", class: "number", cell: (row) => row.details?.version },
    { title: "Create revision", class: "number", cell: (row) => row.details?.create_revision },
    { title: "Mod revision", class: "number", cell: (row) => row.details?.mod_revision },
    { title: "Lease", class: "number", cell: (row) => row.details?.lease && h("code", {}, row.details.lease) },
  ]);
  const none = isContinued ? "This is the end of the list" : `No ${noun}s have this prefix`;
  return card(
    { title: format.plural(count, isContinued ? `more ${noun}` : noun) },
    rows.length > 0 ? body : empty(next_base64 ? "None so far; the next page searches further" : none),
    pages.some(Boolean) && h("p.omitted.links", {}, pages),
  );
}

/** @param {KeyRow} row */
function rowName({ kind, name }) {
  if (kind === "too_long") {
    return [`${name.label.slice(0, EXCERPT_LENGTH)}…`, detail(message("Too long to open; use `skein get --prefix`."))];
  }
  const href = url("keys", target(kind === "folder" ? "prefix" : "key", name));
  const label = name.label || h("em", {}, "the key with this folder's name");
  return h("a.key-name", { href }, icon(kind === "folder" ? "folder" : "keys"), label);
}

/** @param {Key} key @param {KeyName} name */
function keyCards({ version, create_revision, mod_revision, lease, ttl, value, editable_text, not_editable }, name) {
  const about = facts([
    ["Version", version],
    ["Create revision", create_revision],
    ["Mod revision", mod_revision],
    ["Lease", lease ? h("code", {}, lease) : "none"],
    ["TTL", ttl && `${format.whole(ttl.remaining)} s left of ${format.whole(ttl.granted)} s`],
    ["Size", value && `${format.plural(value.bytes, "byte")}${value.is_binary ? ", binary" : ""}`],
  ]);
  const href = urlWith({ value: value ? null : "true" });
  const toggle = h("a.button", { id: "value", href }, value ? "Hide value" : "Show value");
  const onclick = () => startEdit({ key_base64: name.base64, mod_revision, text: editable_text ?? "" });
  const edit = editable_text !== undefined && h("button.button", { id: "edit", onclick }, "Edit");
  const reason = not_editable && h("p.omitted", { key: "reason" }, message(`${format.capitalized(not_editable)}.`));
  const aside = h("div.links", {}, edit, toggle);
  return [card({ title: "Key" }, about), card({ title: "Value", aside }, reason, value && valueText(value))];
}

/** @param {KeyValue} value */
function valueText({ bytes, shown_bytes, text }) {
  if (bytes === 0) return empty("The value is empty");
  const cut = `These are the first ${format.whole(shown_bytes)} bytes. \`skein get --print-value-only\` prints all.`;
  return [shown_bytes < bytes && h("p.omitted", {}, message(cut)), h("pre.text", { tabindex: 0 }, text)];
}
