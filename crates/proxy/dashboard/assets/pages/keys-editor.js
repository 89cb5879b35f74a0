// Edits and restores keys: a draft, its preview, and the commit. Drafts are kept apart from the view, so they survive
// a refresh, a refusal and a visit to another page.

/** @import { KeyPreview, KeySelection } from "../views.js" */
import { h } from "../dom.js";
import * as format from "../format.js";
import { redraw, reload } from "../router.js";
import { card, message, notice, omitted } from "../widgets.js";
import { keyChange } from "./keys-change.js";

/**
 * @typedef {{ key_base64: string, mod_revision: number, text: string }} Edit
 * @typedef {KeySelection & { revision: number }} Restore
 * @typedef {{ edit?: Edit, restore?: Restore, preview?: KeyPreview, error?: string, isBusy?: boolean }} Draft
 */

/** By the URL at which they were started. @type {Map<string, Draft>} */
const drafts = new Map();
/** The last commit. @type {{ href: string, revision: number } | null} */
let committed = null;

/** @param {Edit} edit */
export function startEdit(edit) {
  drafts.set(location.href, { edit });
  redraw();
  document.getElementById("draft")?.focus();
}

/** @param {Restore} restore */
export function startRestore(restore) {
  const draft = { restore };
  drafts.set(location.href, draft);
  scrollTo(0, 0);
  requestPreview(draft);
}

/** Reports the last commit, until the user goes on to something else. */
export function outcome() {
  if (committed?.href !== location.href || drafts.has(location.href)) committed = null;
  const content = committed && notice("ok", `Committed as revision ${committed.revision}.`);
  return content && h("div", { key: "outcome", role: "status" }, content);
}

/** The draft at this URL, if there is one. */
export function editor() {
  const draft = drafts.get(location.href);
  if (!draft) return null;
  const { edit, restore, preview, error, isBusy } = draft;
  const button = (/** @type {string} */ label, /** @type {() => unknown} */ action) => {
    const onclick = (/** @type {MouseEvent} */ event) => {
      // The second half of a double click on Preview must not commit.
      if (event.detail <= 1) action();
      redraw();
    };
    return h("button.button", { key: label, id: label.toLowerCase(), disabled: isBusy, onclick }, label);
  };
  const aside = h(
    "div.links",
    {},
    button("Cancel", () => drafts.delete(location.href)),
    preview && edit && button("Back", () => delete draft.preview),
    !preview && button("Preview", () => requestPreview(draft)),
    preview && preview.writes > 0 && button("Commit", () => commit(draft, preview.id)),
  );
  const body = h(
    "div.body",
    {},
    error && h("div", { key: "error", role: "alert" }, notice("bad", message(error))),
    preview?.warning && notice("warn", message(preview.warning)),
    preview ? h("p", {}, summary(preview)) : edit && textField(edit, isBusy),
  );
  const title = restore ? `Restore to revision ${restore.revision}` : "Edit the value";
  const rest = preview && omitted(preview.writes - preview.changes.length, "To see all, use skein kv restore.");
  return [card({ title, aside }, body, preview?.changes.map(keyChange), rest)];
}

/** @param {KeyPreview} preview */
function summary({ writes, deletes }) {
  if (writes === 0) return "Nothing would change.";
  return `This writes ${format.plural(writes - deletes, "key")} and deletes ${format.whole(deletes)}.`;
}

/** @param {Edit} edit @param {boolean | undefined} readonly */
function textField(edit, readonly) {
  const oninput = (/** @type {{ target: HTMLTextAreaElement }} */ event) => (edit.text = event.target.value);
  const props = { id: "draft", rows: 18, "aria-label": "Value", autocomplete: "off", spellcheck: "false" };
  return h("textarea", { ...props, value: edit.text, readonly, oninput });
}

/** @param {Draft} draft */
async function requestPreview(draft) {
  draft.preview = await send(draft, { edit: draft.edit, restore: draft.restore }, "nothing was written");
  redraw();
}

/** @param {Draft} draft @param {string} id */
async function commit(draft, id) {
  const { href } = location;
  const result = await send(draft, { commit: { id } }, "check in the history whether the change was written");
  delete draft.preview;
  if (result) {
    drafts.delete(href);
    committed = { href, revision: result.revision };
  }
  if (result && href === location.href) reload();
  else redraw();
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
