// What recent dry runs and changes would do to real traffic, as predicted before their commit.

/** @import { Assessment, Impact, ImpactRow } from "../views.js" */
/** @import { Tone } from "../widgets.js" */
import { activeFilter } from "../controls.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { badge, detail, empty, link, notice, omitted, table, time } from "../widgets.js";

/** @type {Record<ImpactRow["effect"], [string, Tone]>} */
const EFFECTS = { fails: ["fails", "bad"], unknown: ["not judged", "warn"], changes: ["changes", "info"] };

/** @type {import("../page.js").Page<import("../views.js").Impacts>} */
export const impact = {
  title: "Impact",
  summary: "What recent dry runs and changes were predicted to do to real traffic",
  parameters: ["version"],
  controls: () => activeFilter("version", "Version"),
  render({ changes, origin }, parameters) {
    if (changes.length > 0) return changes.map((change) => impactCard(change, origin.time_ms));
    const none = parameters.get("version")
      ? empty("No impact is kept for this version", "Servers keep it in memory, and only for recent changes.")
      : empty("No recent dry runs", "`skein apply --dry-run -f FILE` replays recent traffic through a change.");
    return h("section.card", {}, none);
  },
};

/** @param {Assessment} change @param {number} nowMs */
function impactCard({ time_ms, author, message, resources, resource_count, result, version, impact }, nowMs) {
  const title = version !== null ? `Version ${version}` : result === "dry_run" ? "Dry run" : "Roll-out";
  const head = h(
    "header",
    {},
    h("h2", {}, title),
    result === "refused" && badge("refused"),
    result === "accepted" && badge("impact accepted", "warn"),
    detail(time(time_ms, nowMs), ` by ${format.author(author)}`),
    version !== null && link("version", { version }, "Show the change"),
  );
  const rest = resource_count - resources.length;
  const body = h(
    "div.body",
    {},
    message && h("p", {}, h("q", {}, message)),
    detail(resources.map(format.shortName).join(", "), rest > 0 && ` and ${format.whole(rest)} more`),
    verdict(impact),
    openedAccess(impact),
  );
  const rows = table(impact.rows, (row) => `${row.id} ${row.effect} ${row.traffic} ${row.outcome}`, [
    { title: "Effect", class: "narrow", cell: (row) => badge(...EFFECTS[row.effect]) },
    { title: "Share", class: "narrow", cell: (row) => format.percent(100 * row.share) },
    { title: "Traffic", cell: (row) => h("span.mono", {}, row.traffic) },
    { title: "Outcome", cell: (row) => h("div", {}, row.outcome, row.id && acceptFlag(row.id)) },
    { title: "Nodes", cell: (row) => format.some(row.nodes) },
  ]);
  const key = `${time_ms} ${author} ${version}`;
  return h("section.card.impact", { key }, head, body, impact.rows.length > 0 && rows, omitted(impact.omitted_rows, ""));
}

/** @param {string} id */
function acceptFlag(id) {
  return detail(h("span.mono", {}, `--accept ${id}`));
}

/** Whether a row is for a removed field. If that opens access, another row reports it. @param {{ id: string }} row */
function isRemoval(row) {
  return row.id.startsWith("removed-");
}

/** @param {Impact} impact */
function openedAccess({ access = [], omitted_access }) {
  if (access.length === 0) return false;
  const heading = access.every(isRemoval) ? "Fields that this change removes:" : "Access that this change opens:";
  /** @param {{ id: string }} row */
  const loss = (row) => badge(isRemoval(row) ? "removes" : "opens", "bad");
  const rows = table(access, (row) => `${row.id} ${row.text}`, [
    { title: "Effect", class: "narrow", cell: (row) => (row.grant ? badge("grant", "info") : loss(row)) },
    { title: "Subject", cell: (row) => h("span.mono", {}, row.subject) },
    { title: "Change", cell: (row) => h("div", {}, row.text, !row.grant && acceptFlag(row.id)) },
  ]);
  return h("div", {}, h("h3", {}, heading), rows, omitted(omitted_access, ""));
}

/** The conclusion, and the traffic that it rests on. @param {Impact} impact */
function verdict(impact) {
  const { total, nodes, window_secs, not_judged, not_judged_fields = [] } = impact;
  const [tone, text] = conclusion(impact);
  const traffic = `${format.plural(total, "request")} on ${format.plural(nodes, "node")}`;
  return notice(
    tone,
    h("strong", {}, text),
    nodes > 0 && detail(`From a sample of about ${traffic} in the preceding ${format.duration(1000 * window_secs)}.`),
    impact.instances.map(({ count, service, nodes, action }) =>
      detail(`${format.plural(count, "instance")} of ${service} on ${format.some(nodes)} would ${action}.`),
    ),
    not_judged_fields.map((field) => detail(`Not judged: ${field.resource} ${field.path} (${field.reason})`)),
    not_judged.map((group) => detail(`Not judged: ${format.some(group.nodes)} (${group.reason})`)),
  );
}

/** @param {Impact} impact @returns {[Tone, string]} */
function conclusion({ nodes, rows, instances, not_judged, access = [], not_judged_fields = [] }) {
  if (rows.some((row) => row.effect === "fails")) return ["bad", "Traffic that succeeded would fail or be redirected"];
  if (access.some((row) => !row.grant && !isRemoval(row))) {
    return ["bad", "A protection would be removed, bypassed or opened to everyone"];
  }
  if (access.some(isRemoval)) return ["bad", "Fields of the Defaults or a KeyPolicy would be removed"];
  if (instances.length > 0) return ["info", "Instances would get new settings, whose effect a replay cannot predict"];
  if (nodes === 0) return ["warn", "No traffic could be replayed"];
  if (rows.some((row) => row.effect === "unknown")) return ["warn", "Some traffic could not be judged"];
  if (not_judged_fields.length > 0) return ["warn", "Some changed fields could not be judged"];
  if (access.length > 0) return ["info", "Named callers would gain access"];
  if (rows.length > 0) return ["info", "Some traffic would be served differently"];
  return [not_judged.length > 0 ? "info" : "ok", "The sampled traffic would be handled as before"];
}
