// Creates, edits, deletes and restores keys: a draft, its preview, and the commit. Drafts are kept apart from the view,
// so typed text survives a refresh, a refusal and a visit to another page.

/** @import { KeyPreview, KeySelection } from "../views.js" */
import { h } from "../dom.js";
import * as format from "../format.js";
import { navigate, onNavigate, redraw, reload, url } from "../router.js";
import { card, message, notice, omitted } from "../widgets.js";
import { keyChange } from "./keys-change.js";

/**
 * @typedef {{ key_base64: string, mod_revision: number, text: string }} Edit
 * @typedef {{ key: string, text: string }} Create
 * @typedef {{ key_base64: string, mod_revision: number }} Delete
 * @typedef {KeySelection & { revision: number }} Restore
 * @typedef {object} Draft
 * @property {{ create?: Create, edit?: Edit, delete?: Delete, restore?: Restore }} action Has exactly one of these.
 * @property {string} title
 * @property {string} [next] The URL to show after the commit, if it is another one.
 * @property {KeyPreview} [preview]
 * @property {string} [error]
 * @property {boolean} [isBusy]
 * @property {boolean} [isTouched] Whether the user has typed in it.
 */

/** Keeps a browser, and a phone's keyboard, from changing what is typed. */
const VERBATIM = { autocomplete: "off", autocapitalize: "off", autocorrect: "off", spellcheck: "false" };

/** By the URL at which they were started. @type {Map<string, Draft>} */
const drafts = new Map();
/** The last commit. @type {{ href: string, text: string } | null} */
let committed = null;

// A question that the user has walked away from is not asked again, and its preview may be out of date.
onNavigate(() => {
  for (const [href, draft] of drafts) {
    if (draft.isTouched) delete draft.preview;
    else drafts.delete(href);
  }
});
addEventListener("beforeunload", (event) => {
  if ([...drafts.values()].some((draft) => draft.isTouched)) event.preventDefault();
});

/** @param {string} prefix */
export function startCreate(prefix) {
  drafts.set(location.href, { action: { create: { key: prefix, text: "" } }, title: "New key" });
  redrawAndFocus("name");
}

/** @param {Edit} edit */
export function startEdit(edit) {
  drafts.set(location.href, { action: { edit }, title: "Edit the value" });
  redrawAndFocus("draft");
}

/** @param {Delete} key @param {string} next The URL of its folder. */
export function startDelete(key, next) {
  startWithPreview({ action: { delete: key }, title: "Delete this key?", next });
}

/** @param {Restore} restore */
export function startRestore(restore) {
  startWithPreview({ action: { restore }, title: `Restore to revision ${restore.revision}` });
}

/** @param {Draft} draft */
function startWithPreview(draft) {
  drafts.set(location.href, draft);
  scrollTo(0, 0);
  requestPreview(draft);
}

/** Focuses the first of these elements that exists. @param {...string} ids */
function redrawAndFocus(...ids) {
  redraw();
  ids.map((id) => document.getElementById(id)).find(Boolean)?.focus({ preventScroll: true });
}

/** Reports the last commit, until the user goes on to something else. */
export function outcome() {
  if (committed?.href !== location.href || drafts.has(location.href)) committed = null;
  const content = committed && notice("ok", committed.text);
  return content && h("div", { key: "outcome", role: "status" }, content);
}

/** The draft at this URL, if there is one. */
export function editor() {
  const draft = drafts.get(location.href);
  if (!draft) return null;
  const { action, title, preview, error, isBusy } = draft;
  const typed = action.create ?? action.edit;
  const button = (/** @type {string} */ label, /** @type {() => unknown} */ run, props = {}) => {
    const onclick = (/** @type {MouseEvent} */ event) => {
      // The second half of a double click on Preview must not commit.
      if (event.detail <= 1) run();
      redraw();
    };
    return h("button.button", { key: label, id: label.toLowerCase(), disabled: isBusy, onclick, ...props }, label);
  };
  const cancel = () => {
    drafts.delete(location.href);
    // Another client may have changed the key meanwhile.
    reload();
  };
  const back = () => {
    delete draft.preview;
    redrawAndFocus("draft");
  };
  const danger = action.delete ? "Delete key" : preview?.overwrites && "Overwrite";
  const [confirm, tone] = danger ? [danger, "primary danger"] : ["Commit", "primary"];
  // The user has just seen the text that they typed.
  const changes = preview?.changes.map((change) => keyChange(typed ? { ...change, is_hidden: false } : change));
  const aside = h(
    "div.links",
    {},
    button("Cancel", cancel),
    preview && typed && button("Back", back),
    !preview && button("Preview", () => requestPreview(draft)),
    preview && preview.writes > 0 && button(confirm, () => commit(draft, preview.id), { id: "commit", class: tone }),
  );
  const body = h(
    "div.body",
    { oninput: () => (draft.isTouched = true) },
    error && h("div", { key: "error", role: "alert" }, notice("bad", message(error))),
    preview?.warning && notice("warn", message(preview.warning)),
    !preview && action.create && nameField(action.create, draft),
    preview ? h("p", {}, summary(preview)) : typed && textField(typed, isBusy),
  );
  const rest = preview && omitted(preview.writes - preview.changes.length, "To see all, use skein kv restore.");
  return [card({ title, aside }, body, changes, rest)];
}

/** @param {KeyPreview} preview */
function summary({ writes, deletes }) {
  if (writes === 0) return "Nothing would change.";
  if (writes === 1) return `This ${deletes > 0 ? "deletes" : "writes"} 1 key.`;
  return `This writes ${format.plural(writes - deletes, "key")} and deletes ${format.whole(deletes)}.`;
}

/** @param {Create} create @param {Draft} draft */
function nameField(create, draft) {
  const oninput = (/** @type {{ target: HTMLInputElement }} */ event) => (create.key = event.target.value);
  const onkeydown = (/** @type {KeyboardEvent} */ event) => {
    if (event.key === "Enter" && !event.isComposing && !draft.isBusy) requestPreview(draft);
  };
  const input = h("input", { ...VERBATIM, id: "name", value: create.key, readonly: draft.isBusy, oninput, onkeydown });
  return h("label.field", { key: "name" }, "Name", input);
}

/** @param {{ text: string }} typed @param {boolean | undefined} readonly */
function textField(typed, readonly) {
  const oninput = (/** @type {{ target: HTMLTextAreaElement }} */ event) => (typed.text = event.target.value);
  const input = h("textarea", { ...VERBATIM, id: "draft", rows: 14, value: typed.text, readonly, oninput });
  return h("label.field", { key: "value" }, "Value", input);
}

/** @param {Draft} draft */
async function requestPreview(draft) {
  draft.preview = await send(draft, draft.action, "nothing was written");
  // Never the button that commits, because Enter may still be held down.
  redrawAndFocus("back", "preview", "cancel");
}

/** @param {Draft} draft @param {string} id */
async function commit(draft, id) {
  const { href } = location;
  const result = await send(draft, { commit: { id } }, "check in the history whether the change was written");
  delete draft.preview;
  if (result) drafts.delete(href);
  if (href !== location.href) return redraw();
  if (!result) return redrawAndFocus("preview");
  const { create, delete: deleted } = draft.action;
  navigate(create ? url("keys", { key: create.key, value: "true" }) : (draft.next ?? href));
  const text = `${deleted ? "The key is deleted. " : ""}Committed as revision ${result.revision}.`;
  committed = { href: location.href, text };
  reload();
}

/**
 * Returns the response, or records the error in the draft.
 * @param {Draft} draft
 * @param {object} action
 * @param {string} advice For when no response arrives.
 */
async function send(draft, action, advice) {
  draft.isBusy = true;
  delete draft.error;
  redraw();
  try {
    // Under the page's own referrer policy, a browser may withhold the Origin header that a write needs.
    const response = await fetch("api/edit", { method: "POST", referrerPolicy: "origin", body: JSON.stringify(action) });
    const body = await response.json();
    if (response.ok) return body;
    draft.error = String(body.error);
  } catch {
    draft.error = `${location.host} is not responding; ${advice}`;
  } finally {
    draft.isBusy = false;
  }
}
