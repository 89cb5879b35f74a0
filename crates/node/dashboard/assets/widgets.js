// The parts that pages are made of: badges, cards, tables and notices.

/** @import { Content } from "./dom.js" */
/** @import { Query } from "./router.js" */
/** @import { EndpointCounts, Traffic } from "./views.js" */
import { h } from "./dom.js";
import * as format from "./format.js";
import { icon } from "./icons.js";
import { url } from "./router.js";

/** @typedef {"ok" | "warn" | "bad" | "info" | "idle"} Tone Each has a colour and an icon. */

/** @type {[Tone, string[]][]} */
const STATES = [
  ["ok", ["ok", "healthy", "synced", "passed", "completed", "created"]],
  ["warn", ["warning", "degraded", "stale", "ejected", "paused", "confirming", "aborted", "promoted"]],
  ["bad", ["error", "failure", "failing", "failed", "unhealthy", "refused", "down", "cut off", "reverted", "deleted"]],
  ["info", ["info", "running", "waiting", "changed"]],
];

/** @param {string} state Any state, health or severity in a view. @returns {Tone} */
export function toneOf(state) {
  return STATES.find(([, states]) => states.includes(state))?.[0] ?? "idle";
}

/** @param {string} text @param {Tone} [tone] */
export function badge(text, tone = toneOf(text)) {
  return h("span.badge", { class: tone }, icon(tone), text);
}

/** An icon that stands for a state. @param {string} state */
export function stateIcon(state) {
  return h("span.state", { class: toneOf(state), role: "img", "aria-label": state, title: state }, icon(toneOf(state)));
}

/** @param {string} page @param {Query} query @param {...Content} content */
export function link(page, query, ...content) {
  return h("a", { href: url(page, query) }, ...content);
}

/** @param {number} version */
export function versionLink(version) {
  return link("version", { version }, `version ${version}`);
}

/** @param {number} timeMs @param {number} nowMs */
export function time(timeMs, nowMs) {
  return h("time", { title: format.date(timeMs) }, format.relative(timeMs, nowMs));
}

/** A second, quieter line. @param {...Content} content */
export function detail(...content) {
  return h("div.detail", {}, ...content);
}

/** Shows the `quoted` parts of a node's message as code. @param {string} text */
export function message(text) {
  return h("span", {}, text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h("code", {}, part) : part)));
}

/** @param {{ title: string, aside?: Content }} head @param {...Content} content */
export function card({ title, aside }, ...content) {
  return h("section.card", { key: title }, h("header", {}, h("h2", {}, title), aside), ...content);
}

/** @param {Tone} tone @param {...Content} content */
export function notice(tone, ...content) {
  return h("div.notice", { class: tone }, icon(tone), h("div", {}, ...content));
}

/** @param {string} title @param {string} [hint] */
export function empty(title, hint = "") {
  return h("div.empty", { key: "empty" }, h("strong", {}, title), detail(message(hint)));
}

/** @param {number} count @param {string} [remedy] */
export function omitted(count, remedy = "Narrow the search to see them.") {
  return count > 0 && h("p.omitted", {}, `${format.whole(count)} more not shown. ${remedy}`);
}

/** Names and values; those without a value are left out. @param {[string, Content][]} entries */
export function facts(entries) {
  const present = entries.filter(([, value]) => value);
  return h("dl.facts", {}, present.map(([key, value]) => h("div", { key }, h("dt", {}, key), h("dd", {}, value))));
}

/**
 * @template Row
 * @typedef {{ title: string, cell: (row: Row) => Content, class?: string }} Column
 */

/**
 * @template Row
 * @param {Row[]} rows
 * @param {(row: Row) => string | number} keyOf
 * @param {Column<Row>[]} columns
 */
export function table(rows, keyOf, columns) {
  const head = columns.map((column) => h("th", { scope: "col", class: column.class }, column.title));
  const cells = (/** @type {Row} */ row) =>
    columns.map((column) => h("td", { class: column.class, "data-title": column.title }, column.cell(row)));
  const body = rows.map((row) => h("tr", { key: keyOf(row) }, cells(row)));
  return h("div.table", { key: "table" }, h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)));
}

/** @type {Column<{ traffic: Traffic | null }>[]} */
export const TRAFFIC_COLUMNS = [
  trafficColumn("Requests", (traffic) => format.rate(traffic.requests_per_second)),
  trafficColumn("Errors", (traffic) => failures(traffic.errors_per_second, traffic.requests_per_second, "bad")),
  trafficColumn("Client errors", (it) => failures(it.client_errors_per_second, it.requests_per_second, "warn")),
  trafficColumn("p50", (traffic) => format.latency(traffic.p50_ms)),
  trafficColumn("p99", (traffic) => format.latency(traffic.p99_ms)),
];

/** @param {string} title @param {(traffic: Traffic) => Content} cell @returns {Column<{ traffic: Traffic | null }>} */
function trafficColumn(title, cell) {
  return { title, class: "number", cell: (row) => (row.traffic ? cell(row.traffic) : format.NONE) };
}

/** A share of requests, in colour unless it is zero. @param {number} part @param {number} total @param {Tone} tone */
export function failures(part, total, tone) {
  return h("span", { class: part > 0 ? `toned ${tone}` : "quiet" }, format.share(part, total));
}

/** A bar of coloured parts. @param {[Tone, number][]} parts @param {number} total */
export function bar(parts, total) {
  const part = (/** @type {[Tone, number]} */ [tone, size]) =>
    size > 0 && h("span", { key: tone, class: tone, style: { width: `${(100 * size) / total}%` } });
  return h("div.bar", { "aria-hidden": "true" }, parts.map(part));
}

/** @param {EndpointCounts} counts */
export function endpointTotal(counts) {
  return counts.healthy + counts.unhealthy + counts.ejected + counts.unknown;
}

/** @param {EndpointCounts} counts */
export function describeEndpoints(counts) {
  const present = Object.entries(counts).filter(([, count]) => count > 0);
  const name = (/** @type {string} */ state) => (state === "unknown" ? "unchecked" : state);
  return present.map(([state, count]) => `${format.whole(count)} ${name(state)}`).join(", ") || "none";
}
