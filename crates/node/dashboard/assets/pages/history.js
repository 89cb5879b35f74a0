// The versions of the config: their list, one version's changes, and the difference between two.

/** @import { Page } from "../page.js" */
/** @import { Diff, History, Version, VersionSummary } from "../views.js" */
import { activeFilter } from "../controls.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { navigate, url } from "../router.js";
import { badge, card, detail, empty, facts, link, message, omitted, table, time } from "../widgets.js";
import { rolloutCard } from "./rollout-card.js";
import { changeCard } from "./source.js";

/** @type {Page<History>} */
export const history = {
  title: "History",
  summary: "Every change of the config, by any client",
  parameters: ["before"],
  controls: (parameters) => [compareForm(parameters), activeFilter("before", "Before version")],
  render({ versions, current, has_more, origin }) {
    if (versions.length === 0) return h("section.card", {}, empty("No versions yet", "`skein apply` makes one."));
    const number = (/** @type {VersionSummary} */ { version }) => [
      h("a.version", { href: url("version", { version }) }, version),
      version === current && badge("current", "ok"),
    ];
    const rows = table(versions, (row) => row.version, [
      { title: "Version", class: "short", cell: number },
      { title: "Change", cell: description },
      { title: "Resources", class: "wide", cell: changedResources },
      { title: "Author", cell: author },
      { title: "Time", class: "short", cell: (row) => time(row.time_ms, origin.time_ms) },
    ]);
    const before = versions[versions.length - 1].version;
    return h("section.card", {}, rows, has_more && h("p.omitted", {}, link("history", { before }, "Older versions")));
  },
};

/** @type {Page<Version>} */
export const version = {
  title: "Version",
  summary: "One change of the config",
  parent: "history",
  parameters: ["version"],
  render({ summary, previous, rollout, origin }) {
    const links = h(
      "div.links",
      {},
      previous !== null && link("version", { version: previous }, "Previous version"),
      link("config", { version: summary.version }, "Config at this version"),
      link("diff", { from: summary.version }, "Changes since"),
    );
    const wasUndone = rollout?.version === summary.version && rollout.reverted_by !== null;
    const about = facts([
      ["Message", summary.message],
      ["Origin", summary.note && message(summary.note)],
      ["Author", author(summary)],
      ["Time", format.date(summary.time_ms)],
      ["To restore it", !wasUndone && h("code", {}, `skein config rollback ${summary.version}`)],
    ]);
    return [
      card({ title: `Version ${summary.version}`, aside: links }, about),
      rollout && rolloutCard(rollout, origin.time_ms),
      summary.changes.map(changeCard),
      omitted(summary.change_count - summary.changes.length, `Run skein config show ${summary.version} for all.`),
    ];
  },
};

/** @type {Page<Diff>} */
export const diff = {
  title: "Diff",
  summary: "The difference between two versions",
  parent: "history",
  isStatic: true,
  parameters: ["from", "to"],
  controls: compareForm,
  render({ from, to, changes, omitted: rest }) {
    if (changes.length === 0) return h("section.card", {}, empty(`Versions ${from} and ${to} have the same config`));
    return [
      h("p", {}, `${format.plural(changes.length + rest, "resource")} changed from version ${from} to ${to}.`),
      changes.map(changeCard),
      omitted(rest, `Run skein config diff ${from} ${to} for all.`),
    ];
  },
};

/** @param {VersionSummary} summary */
function description({ message: text, note }) {
  return text ? [text, detail(message(note))] : message(note || format.NONE);
}

/** @param {VersionSummary} summary */
function author({ author, is_author_verified }) {
  return [format.author(author), author && !is_author_verified && detail("unverified")];
}

/** @param {VersionSummary} summary */
function changedResources({ changes, change_count }) {
  const shown = changes.slice(0, 3);
  const rest = change_count - shown.length;
  return [
    shown.map(({ resource, action }) => h("div", {}, format.shortName(resource), h("span.quiet", {}, ` ${action}`))),
    rest > 0 && detail(`and ${format.whole(rest)} more`),
  ];
}

/** @param {URLSearchParams} parameters */
function compareForm(parameters) {
  const field = (/** @type {string} */ name, /** @type {import("../dom.js").Props} */ props) =>
    h("input", { name, type: "number", min: 1, value: parameters.get(name) ?? "", ...props });
  const onsubmit = (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    const form = new FormData(/** @type {HTMLFormElement} */ (event.target));
    navigate(url("diff", { from: String(form.get("from")), to: String(form.get("to")) }));
  };
  return h(
    "form.compare",
    { onsubmit },
    h("label", {}, "Compare version", field("from", { required: true })),
    h("label", {}, "with", field("to", { placeholder: "current" })),
    h("button.button", { type: "submit" }, "Show diff"),
  );
}
