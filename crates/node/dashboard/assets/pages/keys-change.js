// Links to keys, and one key's change in a history or a preview.

/** @import { KeyChange, KeyName, KeyState } from "../views.js" */
import { h } from "../dom.js";
import { badge, link } from "../widgets.js";
import { unified } from "./source.js";

/** Why a diff lacks one side. @type {Partial<Record<KeyState, string>>} */
const MISSING = {
  unknown: "is older than the history",
  leased: "had a lease, so it is not kept",
  erased: "was erased",
  omitted: "is too large to include",
};

/** @param {"prefix" | "key"} parameter @param {KeyName} name */
export function target(parameter, { text, base64 }) {
  return text === null ? { [`${parameter}_base64`]: base64 } : { [parameter]: text };
}

/** @param {KeyChange} change */
export function keyChange({ name, before, after, diff, is_hidden, is_truncated }) {
  const action = after === "absent" ? "deleted" : before === "absent" ? "created" : "changed";
  const notes = [
    MISSING[before] && `The earlier value ${MISSING[before]}.`,
    MISSING[after] && `The new value ${MISSING[after]}.`,
    !diff && before === "value" && after === "value" && "The value is the same.",
    is_truncated && "Only the start of the diff is shown.",
  ].filter(Boolean);
  return h(
    "div.key-change",
    { key: name.base64 },
    h("header", {}, badge(action), link("keys", { ...target("key", name), history: "true" }, name.label)),
    notes.length > 0 && h("p.omitted", {}, notes.join(" ")),
    diff && (is_hidden ? hidden(diff) : unified(diff)),
  );
}

/** Keeps a diff off the screen until the user opens it. @param {string} diff */
function hidden(diff) {
  return h("details", {}, h("summary.omitted", {}, "Hidden, because it may be a credential"), unified(diff));
}
