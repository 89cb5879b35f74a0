// The certificates that the mesh uses, and when they expire.

import { search } from "../controls.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { badge, detail, empty, message, omitted, table, time, toneOf } from "../widgets.js";

const ROWS_MAX = 200;

/** @type {import("../page.js").Page<import("../views.js").Certificates>} */
export const certificates = {
  title: "Certificates",
  summary: "Managed certificates, Secrets, files and node identities, worst first",
  controls: () => search("Search certificates"),
  render({ certificates: all, origin }, parameters) {
    if (all.length === 0) {
      return h("section.card", {}, empty("No certificates", "A listener with `tls: auto` gets them by itself."));
    }
    const wanted = (parameters.get("search") ?? "").toLowerCase();
    const found = all.filter((row) => [row.name, row.kind, ...row.used_by].join(" ").toLowerCase().includes(wanted));
    if (found.length === 0) return h("section.card", {}, empty("No certificates match"));
    const when = (/** @type {number | null} */ ms) => (ms === null ? format.NONE : time(ms, origin.time_ms));
    const rows = table(found.slice(0, ROWS_MAX), (row) => `${row.kind} ${row.name}`, [
      { title: "State", class: "narrow", cell: (row) => badge(row.state, toneOf(row.health)) },
      { title: "Name", cell: (row) => [row.name, row.last_error && detail(message(row.last_error))] },
      { title: "Kind", class: "short", cell: (row) => row.kind },
      { title: "Issuer", cell: (row) => row.issuer || format.NONE },
      { title: "Used by", cell: (row) => format.some(row.used_by, 3) || format.NONE },
      { title: "Expires", class: "short", cell: (row) => when(row.not_after_ms) },
      { title: "Next renewal", class: "short", cell: (row) => when(row.next_attempt_ms) },
    ]);
    return h("section.card", {}, rows, omitted(found.length - ROWS_MAX));
  },
};
