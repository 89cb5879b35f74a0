// The checks of `skein doctor`.

import { h } from "../dom.js";
import * as format from "../format.js";
import { badge, detail, message, notice, table, toneOf } from "../widgets.js";

/** @type {import("../page.js").Page<import("../views.js").Doctor>} */
export const doctor = {
  title: "Doctor",
  summary: "Quorum, traffic, ports, disks, backups, clocks and certificates",
  render({ outcome, findings }) {
    const open = findings.filter((finding) => finding.outcome !== "ok").length;
    const verdict = open === 0 ? "All checks pass." : `${format.plural(open, "finding")} to look into.`;
    const rows = table(findings, (finding) => `${finding.check} ${finding.node} ${finding.message}`, [
      {
        title: "Outcome",
        class: "narrow",
        cell: (finding) => (finding.outcome === "ok" && finding.remedy ? badge("note", "info") : badge(finding.outcome)),
      },
      { title: "Check", class: "short", cell: (finding) => [finding.check, finding.code && detail(finding.code)] },
      { title: "Node", class: "name", cell: (finding) => finding.node ?? h("span.quiet", {}, "all") },
      { title: "Finding", cell: (finding) => [message(finding.message), detail(message(finding.remedy ?? ""))] },
    ]);
    return [notice(toneOf(outcome), h("strong", {}, verdict)), h("section.card", {}, rows)];
  },
};
