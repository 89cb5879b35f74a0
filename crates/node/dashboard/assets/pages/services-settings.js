// The version of its Settings that each instance runs.

/** @import { ServiceSettings, SettingsRow } from "../views.js" */
import { h } from "../dom.js";
import * as format from "../format.js";
import { badge, card, detail, link, message, omitted, table } from "../widgets.js";

const ROWS_MAX = 200;

/**
 * The most urgent first.
 * @type {Record<SettingsRow["state"], import("../widgets.js").Tone>}
 */
const TONES = {
  failed: "bad", unhealthy: "bad", incomplete: "warn", restarting: "info", waiting: "warn", awaits_start: "warn",
  unknown: "idle", current: "ok",
};

/** @param {Record<string, ServiceSettings>} services */
export function settingsCard(services) {
  const rows = Object.entries(services).flatMap(([name, settings]) =>
    (settings.instances.length > 0 ? settings.instances : [null]).map((instance) => ({ name, settings, instance })),
  );
  const rank = (/** @type {SettingsRow | null} */ instance) => Object.keys(TONES).indexOf(instance?.state ?? "current");
  // Rows keep their places while states change, unless some must be left out.
  if (rows.length > ROWS_MAX) rows.sort((a, b) => rank(a.instance) - rank(b.instance));
  return card(
    { title: "Settings" },
    table(rows.slice(0, ROWS_MAX), ({ name, instance }) => `${name} ${instance?.node} ${instance?.id}`, [
      {
        title: "Service",
        class: "name",
        cell: ({ name, settings: { resource } }) => (resource ? link("config", { resource }, name) : name),
      },
      { title: "Instance", cell: ({ instance }) => (instance ? [instance.node, detail(instance.id)] : format.NONE) },
      { title: "Running", cell: ({ instance }) => version(instance?.has_exited ? null : instance?.running) },
      { title: "Wanted", cell: ({ settings, instance }) => version(instance ? instance.wanted : settings.version) },
      { title: "State", cell: ({ instance }) => (instance ? state(instance) : detail("No instance takes them")) },
    ]),
    omitted(rows.length - ROWS_MAX),
  );
}

/** @param {string | null | undefined} digits */
function version(digits) {
  return digits ? h("code.digest", {}, digits) : format.NONE;
}

/** @param {SettingsRow} instance */
function state({ state, reason }) {
  return [badge(state.replace("_", " "), TONES[state]), reason && detail(message(reason))];
}
