// Which instances hold the current keys of their service.

/** @import { KeysRow, ServiceKeys } from "../views.js" */
import * as format from "../format.js";
import { badge, card, detail, message, omitted, table } from "../widgets.js";

const ROWS_MAX = 200;

/**
 * The most urgent first.
 * @type {Record<KeysRow["state"], import("../widgets.js").Tone>}
 */
const TONES = { behind: "warn", unknown: "idle", current: "ok" };

/** @param {Record<string, ServiceKeys>} services @param {number} nowMs */
export function keysCard(services, nowMs) {
  const rows = Object.entries(services).flatMap(([name, { prefix, instances }]) =>
    (instances.length > 0 ? instances : [null]).map((instance) => ({ name, prefix, instance })),
  );
  const rank = (/** @type {KeysRow | null} */ instance) => Object.keys(TONES).indexOf(instance?.state ?? "current");
  // Rows keep their places while states change, unless some must be left out.
  if (rows.length > ROWS_MAX) rows.sort((a, b) => rank(a.instance) - rank(b.instance));
  /** @param {KeysRow["last_error"] | undefined} error */
  const lastError = (error) =>
    error ? [message(`${error.status} ${error.message}`), detail(format.relative(error.time_ms, nowMs))] : format.NONE;
  return card(
    { title: "Keys" },
    table(rows.slice(0, ROWS_MAX), ({ name, instance }) => `${name} ${instance?.node} ${instance?.id}`, [
      { title: "Service", class: "name", cell: ({ name, prefix }) => [name, detail(prefix)] },
      { title: "Instance", cell: ({ instance }) => (instance ? [instance.node, detail(instance.id)] : format.NONE) },
      { title: "State", cell: ({ instance }) => (instance ? state(instance) : detail("No instance is known")) },
      {
        title: "Since",
        cell: ({ instance }) => (instance?.since_ms ? format.relative(instance.since_ms, nowMs) : format.NONE),
      },
      { title: "Last error", cell: ({ instance }) => lastError(instance?.last_error) },
    ]),
    omitted(rows.length - ROWS_MAX),
  );
}

/** @param {KeysRow} instance */
function state({ state, reason }) {
  return [badge(state, TONES[state]), reason && detail(message(reason))];
}
