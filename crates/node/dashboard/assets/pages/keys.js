// The store's keys: the folders and keys with a prefix, the matches of a search, a history, or one key.

/** @import { Content } from "../dom.js" */
/** @import { Key, KeyListing, KeyName, KeyRow, KeyValue, Keys, LastChange } from "../views.js" */
import { access } from "../access.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { icon } from "../icons.js";
import { navigate, url, urlWith } from "../router.js";
import { card, detail, empty, facts, link, message, table, time } from "../widgets.js";
import { target } from "./keys-change.js";
import { editor, outcome, startCreate, startDelete, startEdit } from "./keys-editor.js";
import { historyCards } from "./keys-history.js";

/** How much of a name that is too long to open is shown. */
const EXCERPT_LENGTH = 100;
/** The parameters that select a prefix or a key. */
const SELECTORS = ["prefix", "prefix_base64", "key", "key_base64"];
const PARAMETERS = [...SELECTORS, "from_base64", "from_revision", "value", "search", "history"];

/** @type {import("../page.js").Page<Keys>} */
export const keys = {
  title: "Keys",
  summary: "The keys you may read; press Current to see changes",
  isStatic: true,
  query: (parameters) =>
    new URLSearchParams([...[...parameters].filter(([name]) => PARAMETERS.includes(name)), ["summary", "true"]]),
  controls: (parameters) => [form(parameters), searchForm(parameters), tabs(parameters)],
  render({ mesh, path, listing, matches, key, history, can_edit, is_read_only, origin }, parameters) {
    const isContinued = parameters.has("from_base64");
    const onclick = () => startCreate(parameters.get("prefix") ?? "");
    const canWrite = can_edit && !is_read_only;
    const create = canWrite && h("button.button", { id: "create", onclick }, icon("plus"), "New key");
    const hint = can_edit ? "" : "Add one with `skein put`, or use `skein ui --edit`.";
    const noKeys = empty("No keys have this prefix", hint);
    const noMatches = empty(`No name or value contains “${parameters.get("search")}”`);
    const content = editor() ?? [
      listing && listingCard(listing, { isContinued, noun: "key", none: noKeys, aside: create }, origin.time_ms),
      matches && listingCard(matches, { isContinued, noun: "matching key", none: noMatches }, origin.time_ms),
      key && keyCards(key, path, origin.time_ms),
      history && historyCards(history, { canWrite, needsEditFlag: !can_edit }, origin.time_ms),
    ];
    const where = canWrite && h("p.quiet", { key: "mesh", id: "mesh" }, "Changes go to the mesh ", h("code", {}, mesh));
    return [breadcrumbs(path), where, outcome(), ...content];
  },
};

/** @param {URLSearchParams} parameters */
function selection(parameters) {
  return Object.fromEntries([...parameters].filter(([name]) => SELECTORS.includes(name)));
}

/** Shown without data too, because a deleted key has only a history. @param {URLSearchParams} parameters */
function tabs(parameters) {
  const tab = (/** @type {string} */ text, /** @type {string | null} */ history) => {
    const value = !history && (parameters.has("key") || parameters.has("key_base64")) ? "true" : null;
    const href = url("keys", { ...selection(parameters), history, value });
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
    navigate(url("keys", prefix_base64 ? { prefix_base64, search } : { prefix: prefix ?? access.keys_root, search }));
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
    const isKey = event.submitter?.getAttribute("name") === "key";
    navigate(url("keys", isKey && text ? { key: text, value: "true" } : { prefix: text || access.keys_root }));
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
    h("button.button", { name: "prefix" }, "List"),
    h("button.button", { name: "key" }, "Open"),
  );
}

/** @param {KeyName[]} path */
function breadcrumbs(path) {
  const parts = path.map((name, index) => {
    if (index === path.length - 1) return h("strong", {}, name.label);
    return isAboveRoot(name) ? h("span", {}, name.label) : link("keys", target("prefix", name), name.label);
  });
  const root = link("keys", { prefix: access.keys_root }, access.keys_root ? "Your keys" : "All keys");
  return path.length > 0 && h("p.key-path", {}, root, parts);
}

/** Whether a folder holds more than the user may list. @param {KeyName} folder */
function isAboveRoot({ text }) {
  return text !== null && text !== access.keys_root && access.keys_root.startsWith(text);
}

/**
 * @param {KeyListing} listing
 * @param {{ isContinued: boolean, noun: string, none: Content, aside?: Content }} head
 * @param {number} nowMs
 */
function listingCard({ rows, count, next_base64 }, { isContinued, noun, none, aside }, nowMs) {
  const pages = [
    isContinued && h("a", { key: "first", href: urlWith({ from_base64: null }) }, "First page"),
    next_base64 && h("a", { href: urlWith({ from_base64: next_base64 }), onclick: () => scrollTo(0, 0) }, "Next page"),
  ];
  /** @type {import("../widgets.js").Column<KeyRow>[]} */
  const columns = [{ title: "Name", cell: rowName }];
  if (rows.some((row) => row.summary)) columns.push({ title: "Value", class: "excerpt", cell: rowValue });
  if (rows.some((row) => row.summary?.changed)) {
    columns.push({ title: "Changed", class: "narrow quiet", cell: (row) => lastChange(row.summary?.changed, nowMs) });
  }
  const body = table(rows, (row) => `${row.kind} ${row.name.base64}`, columns);
  const end = isContinued ? empty("This is the end of the list") : none;
  return card(
    { title: format.plural(count, isContinued ? `more ${noun}` : noun), aside },
    rows.length > 0 ? body : next_base64 ? empty("None so far; the next page searches further") : end,
    pages.some(Boolean) && h("p.omitted.links", {}, pages),
  );
}

/** @param {KeyRow} row */
function rowName({ kind, name, details }) {
  if (kind === "too_long") {
    return [`${name.label.slice(0, EXCERPT_LENGTH)}…`, detail(message("Too long to open; use `skein get --prefix`."))];
  }
  const href = url("keys", kind === "folder" ? target("prefix", name) : { ...target("key", name), value: "true" });
  const label = name.label || h("em", {}, "the key with this folder's name");
  const lease = details?.lease && h("span.chip", { title: `Lease ${details.lease}` }, icon("events"), "lease");
  return h("a.key-name", { href }, icon(kind === "folder" ? "folder" : "keys"), label, lease);
}

/** @param {KeyRow} row */
function rowValue({ summary }) {
  if (!summary) return null;
  const { kind, bytes, text, match } = summary;
  if (match) return h("span.mono", {}, match[0], h("mark", {}, match[1]), match[2]);
  if (text) return h("span.mono", {}, text);
  const size = format.bytes(bytes);
  const notes = { text: bytes > 0 ? "white space" : "empty", binary: `binary, ${size}`, large: size, hidden: "hidden" };
  return h("em.quiet", {}, notes[kind]);
}

/** @param {LastChange | null | undefined} change @param {number} nowMs */
function lastChange(change, nowMs) {
  return change && [time(change.time_ms, nowMs), change.author && ` by ${change.author}`];
}

/** @param {Key} key @param {KeyName[]} path @param {number} nowMs */
function keyCards(key, path, nowMs) {
  const { version, create_revision, mod_revision, lease, ttl, value, editable_text, not_editable } = key;
  const [name, folder] = [...path].reverse();
  const about = facts([
    ["Changed", lastChange(key.changed, nowMs)],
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
  const next = url("keys", folder && !isAboveRoot(folder) ? target("prefix", folder) : { prefix: access.keys_root });
  const confirm = () => startDelete({ key_base64: name.base64, mod_revision }, next);
  const remove = key.can_delete && h("button.button.danger", { id: "delete", onclick: confirm }, "Delete");
  const file = { id: "download", href: url("api/download", { key_base64: name.base64 }), download: name.label };
  const aside = h("div.links", {}, toggle, h("a.button", file, "Download"), edit, remove);
  return [card({ title: "Value", aside }, reason, value && valueText(value)), card({ title: "Details" }, about)];
}

/** @param {KeyValue} value */
function valueText({ bytes, shown_bytes, text }) {
  if (bytes === 0) return empty("The value is empty");
  const cut = `These are the first ${format.whole(shown_bytes)} bytes. Download the value to see all of it.`;
  return [shown_bytes < bytes && h("p.omitted", {}, cut), h("pre.text", { tabindex: 0 }, text)];
}
