// The changes of a key or a prefix, with one card for each revision.

/** @import { KeyHistory } from "../views.js" */
import { h } from "../dom.js";
import { urlWith } from "../router.js";
import { card, empty, message, time } from "../widgets.js";
import { keyChange } from "./keys-change.js";
import { startRestore } from "./keys-editor.js";

/** @param {KeyHistory} history @param {{ canWrite: boolean, needsEditFlag: boolean }} mode @param {number} nowMs */
export function historyCards(history, { canWrite, needsEditFlag }, nowMs) {
  const { selection, changes, has_more, oldest_revision, restorable_revision, policy } = history;
  const firsts = changes.filter((change, index) => change.revision !== changes[index - 1]?.revision);
  const cards = firsts.map(({ revision, author, time_ms }) => {
    const onclick = () => startRestore({ ...selection, revision: revision - 1 });
    const label = `Restore ${selection.prefix ? "prefix" : "key"} to before this`;
    const aside = [
      h("span.quiet", {}, time_ms > 0 && time(time_ms, nowMs), author && ` by ${author}`),
      canWrite && h("button.button.restore", { onclick }, label),
    ];
    const own = changes.filter((change) => change.revision === revision);
    const reason = own.find((change) => change.message)?.message;
    const body = reason && h("div.body", { key: "message" }, h("p.reason", {}, reason));
    return card({ title: `Revision ${revision}`, aside }, body, own.map(keyChange));
  });
  const about = [
    `The history goes back to revision ${restorable_revision}.`,
    selection.prefix && oldest_revision < restorable_revision
      ? "Before that it lacks some keys; `skein kv restore --skip-missing` restores the others."
      : "",
    policy ? `KeyPolicy/${policy} keeps it.` : "Only a KeyPolicy keeps it past compaction, with authors.",
    needsEditFlag ? "To restore keys, run `skein ui --edit`." : "",
  ];
  const last = changes[changes.length - 1];
  const older = has_more && urlWith({ from_revision: last.revision, from_base64: last.name.base64 });
  return [
    h("p.quiet", { key: "about" }, message(about.join(" "))),
    ...(cards.length > 0 ? cards : [h("section.card", {}, empty("The history has no changes"))]),
    older && h("p", { key: "older" }, h("a", { href: older, onclick: () => scrollTo(0, 0) }, "Older changes")),
  ];
}
