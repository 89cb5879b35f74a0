// What fills the store, what is watched, and who holds each lock.

/** @import { Store } from "../views.js" */
import { h } from "../dom.js";
import * as format from "../format.js";
import { bar, card, empty, facts, link, table } from "../widgets.js";
import { target } from "./keys-change.js";

/** The shares of the quota from which the bar changes its colour. */
const WARN_SHARE = 0.8;
const BAD_SHARE = 0.95;

/** @type {import("../page.js").Page<Store>} */
export const store = {
  title: "Store",
  summary: "Its size, and the prefixes, watches and locks that your login may read",
  render: (data) => [size(data), prefixes(data), watchers(data), locks(data)],
};

/** @param {Store} data */
function size(data) {
  const { used_bytes: used, quota_bytes: quota } = data;
  const tone = used >= quota * BAD_SHARE ? "bad" : used >= quota * WARN_SHARE ? "warn" : "ok";
  const figure = h("span.figure", {}, format.bytes(used));
  const total = h("p", {}, figure, ` of a quota of ${format.bytes(quota)} (${format.share(used, quota)})`);
  const parts = facts([
    ["Current keys", format.bytes(data.live_bytes)],
    ["Earlier revisions", format.bytes(data.revision_bytes)],
    ["Key history", format.bytes(data.key_history_bytes)],
    ["Revision", data.revision],
    ["Compacted to", data.compact_revision > 0 && data.compact_revision],
  ]);
  return card({ title: "Size" }, h("div.body", {}, total, bar([[tone, used]], quota)), parts);
}

/** @param {Store} data */
function prefixes({ prefixes: rows, live_bytes }) {
  const body = table(rows, (row) => row.name.base64, [
    { title: "Prefix", cell: ({ name }) => link("keys", target("prefix", name), name.label) },
    { title: "Keys", class: "number", cell: (row) => format.whole(row.keys) },
    { title: "Size", class: "number", cell: (row) => format.bytes(row.bytes) },
    { title: "Share", class: "number", cell: (row) => format.share(row.bytes, live_bytes) },
  ]);
  return card({ title: "Largest prefixes" }, rows.length > 0 ? body : empty("No keys"));
}

/** @param {Store} data */
function watchers({ servers }) {
  const rows = servers.flatMap(({ name, ranges }) => ranges.map((range) => ({ ...range, server: name })));
  rows.sort((a, b) => b.watchers - a.watchers);
  const body = table(rows, (row) => `${row.server} ${row.range}`, [
    { title: "Range", cell: (row) => row.range },
    { title: "Server", class: "short", cell: (row) => row.server },
    { title: "Watchers", class: "number", cell: (row) => format.whole(row.watchers) },
  ]);
  const totals = facts(servers.map((server) => [server.name, format.plural(server.watchers, "watcher")]));
  return card({ title: "Watchers" }, totals, rows.length > 0 && body);
}

/** @param {Store} data */
function locks({ locks: rows, more_locks }) {
  const body = table(rows, (row) => row.name, [
    { title: "Name", cell: (row) => row.name },
    { title: "Holder", cell: (row) => row.holder || h("span.quiet", {}, "not recorded by its client") },
    { title: "Lease", class: "number", cell: (row) => h("code", {}, row.lease) },
    { title: "TTL", class: "number", cell: (row) => format.duration(row.ttl_seconds * 1000) },
    { title: "Token", class: "number", cell: (row) => row.token },
    { title: "Waiters", class: "number", cell: (row) => format.whole(row.waiters) },
  ]);
  return card(
    { title: "Locks and elections" },
    rows.length > 0 ? body : empty("No lock is held"),
    more_locks && h("p.omitted", {}, `Only the first ${format.whole(rows.length)} are shown.`),
  );
}
