// The Envoys and gRPC clients that get their config by xDS.

import { h } from "../dom.js";
import * as format from "../format.js";
import { badge, card, detail, empty, message, omitted, table, time, versionLink } from "../widgets.js";

/** @type {Record<string, import("../widgets.js").Tone>} */
const TONES = { synced: "ok", pending: "warn", nack: "bad" };
/** @type {Record<string, string>} */
const AUTHENTICATION = { none: "none", built_in_ca: "built-in CA", certificate_files: "certificate files" };

/** @param {import("../views.js").Xds["clients"][number]["nacks"][number]} nack */
function describeNack(nack) {
  return detail(`Rejected the ${nack.resource_type} update of version ${nack.config_revision}: ${nack.message}`);
}

/** @param {number | null} revision */
function version(revision) {
  return revision === null ? format.NONE : versionLink(revision);
}

/** @param {boolean} refuses */
function effect(refuses) {
  return refuses ? badge("refused", "bad") : badge("differs", "warn");
}

/** @param {import("../views.js").Xds} view */
function clientTable({ clients, origin }) {
  if (clients.length === 0) return empty("No clients", "`skein xds bootstrap` prints the file that connects one.");
  return table(clients, (row) => `${row.node} ${row.address} ${row.connected_ms}`, [
    { title: "State", class: "narrow", cell: (row) => badge(row.state, TONES[row.state]) },
    { title: "Client", cell: (row) => [row.id, row.nacks.map(describeNack)] },
    { title: "Version", class: "short", cell: (row) => version(row.config_revision) },
    { title: "Listeners", class: "narrow", cell: (row) => String(row.listeners ?? format.NONE) },
    { title: "Kind", class: "short", cell: (row) => `${row.kind}, ${row.protocol}` },
    { title: "Server", class: "short", cell: (row) => row.node },
    { title: "Identity", class: "short", cell: (row) => [row.identity ?? format.NONE, detail(row.address)] },
    { title: "Connected", class: "short", cell: (row) => time(row.connected_ms, origin.time_ms) },
  ]);
}

/** @type {import("../page.js").Page<import("../views.js").Xds>} */
export const xds = {
  title: "xDS clients",
  summary: "Envoys and gRPC clients, the config version that each has acknowledged, and their NACKs",
  render(view) {
    if (view.servers.length === 0) {
      return h("section.card", {}, empty("xDS is disabled", "Start a server with `--xds-addr` to drive Envoys."));
    }
    const unsupported = table(view.unsupported, (row) => JSON.stringify(row), [
      { title: "Effect", class: "narrow", cell: (row) => effect(row.refuses) },
      { title: "Setting", cell: (row) => [row.resource, detail(row.path)] },
      { title: "Clients", class: "short", cell: (row) => row.kind },
      { title: "Consequence", cell: (row) => message(row.consequence) },
    ]);
    const servers = table(view.servers, (row) => row.node, [
      { title: "Server", cell: (row) => row.node },
      { title: "Address", cell: (row) => row.address },
      { title: "Authentication", cell: (row) => AUTHENTICATION[row.authentication] },
      { title: "Clients", class: "short", cell: (row) => String(row.clients) },
    ]);
    return [
      card({ title: "Clients" }, clientTable(view), omitted(view.omitted, "`skein xds clients` lists more.")),
      view.unsupported.length > 0 && card({ title: "Unsupported settings" }, unsupported),
      card({ title: "Servers" }, servers),
    ];
  },
};
