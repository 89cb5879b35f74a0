// Which services call each other, and the policy between them.

/** @import { CallRow, ProbeRow, ServiceRow, Services } from "../views.js" */
import { activeFilter, choice, search } from "../controls.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { urlWith } from "../router.js";
import { TRAFFIC_COLUMNS, badge, card, detail, empty, link, omitted, stateIcon, table } from "../widgets.js";
import { drawing } from "./services-drawing.js";
import { keysCard } from "./services-keys.js";
import { settingsCard } from "./services-settings.js";

const PROBES_MAX = 200;

/** @type {Record<ServiceRow["unmatched"], [string, import("../widgets.js").Tone]>} */
const UNMATCHED = { allowed: ["allowed", "idle"], would_deny: ["dry run", "info"], denied: ["denied", "ok"] };

/** @type {import("../page.js").Page<Services>} */
export const services = {
  title: "Services",
  summary: "Calls between services, and the policy that applies to them",
  parameters: ["search", "focus", "show", "limit"],
  controls: () => [
    search("Search services"),
    choice("show", "Show", [["", "All"], ["active", "With traffic"], ["denied", "With denials"]]),
    activeFilter("focus", "Focus"),
  ],
  render(data, parameters) {
    if (data.services.length === 0) {
      const hint = "Apply a `kind: Service`, and start it with `skein run`.";
      return h("section.card", {}, parameters.toString() ? empty("Nothing matches") : empty("No services yet", hint));
    }
    const undrawn = data.services.filter((service) => !service.bounds).length;
    const configured = data.services.filter((service) => service.protocol);
    return [
      card(
        { title: "Call graph", aside: badge("every call uses mutual TLS", "ok") },
        h("div.canvas", { key: "canvas" }, drawing(data, parameters.get("focus"))),
        omitted(undrawn),
      ),
      card(
        { title: "Calls", aside: detail("Denials are counted since the receiving node started") },
        data.calls.length > 0 ? calls(data.calls) : empty("No calls yet"),
      ),
      data.failed_probes && probesCard(data.failed_probes),
      data.settings && settingsCard(data.settings),
      data.keys && keysCard(data.keys, data.origin.time_ms),
      configured.length > 0 && card({ title: "Policy" }, policies(configured), omitted(data.omitted)),
    ];
  },
};

/** @param {string} name */
function focusLink(name) {
  return h("a", { href: urlWith({ focus: name, search: null }) }, name);
}

/** @param {ProbeRow[]} rows */
function probesCard(rows) {
  return card(
    { title: "Failing probes" },
    table(rows.slice(0, PROBES_MAX), (row) => `${row.service} ${row.node} ${row.instance}`, [
      { title: "Service", class: "name", cell: (row) => focusLink(row.service.replace(/^default\//, "")) },
      { title: "Instance", cell: (row) => [row.node, detail(row.address)] },
      { title: "Last result", cell: (row) => row.failure },
    ]),
    omitted(rows.length - PROBES_MAX),
  );
}

/** @param {CallRow[]} rows */
function calls(rows) {
  /** @param {number} count @param {string | null} reason @param {string} tone */
  const denials = (count, reason, tone) =>
    count > 0 ? [h("span.toned", { class: tone }, format.whole(count)), detail(reason)] : h("span.quiet", {}, 0);
  return table(rows, (row) => `${row.caller} ${row.service}`, [
    { title: "Health", class: "narrow", cell: (row) => stateIcon(row.health) },
    { title: "Caller", class: "name", cell: (row) => focusLink(row.caller) },
    { title: "Service", class: "name", cell: (row) => focusLink(row.service) },
    ...TRAFFIC_COLUMNS,
    { title: "Denied", cell: (row) => denials(row.denied, row.denied_by, "bad") },
    { title: "Dry run would deny", cell: (row) => denials(row.would_deny, row.would_deny_by, "warn") },
  ]);
}

/** @param {ServiceRow[]} rows */
function policies(rows) {
  /** @param {ServiceRow["rules"][number]} rule */
  const line = ({ name, resource, conditions, dry_run: isDryRun }) =>
    h("div", { key: name }, link("config", { resource }, name), " ", conditions, isDryRun && " (dry run)");
  /** @param {ServiceRow} row */
  const rules = (row) => [...row.rules.map(line), row.omitted_rules > 0 && detail(`${row.omitted_rules} more`)];
  return table(rows, (row) => row.name, [
    { title: "Service", class: "name", cell: (row) => [focusLink(row.name), detail(row.protocol)] },
    { title: "Segments", cell: (row) => row.segments.join(", ") || format.NONE },
    { title: "Rules", cell: (row) => (row.rules.length > 0 ? rules(row) : format.NONE) },
    {
      title: "Other calls",
      cell: ({ unmatched, segments }) => [
        badge(...UNMATCHED[unmatched]),
        unmatched !== "denied" && segments.length > 0 && detail("unless they cross a segment"),
      ],
    },
  ]);
}
