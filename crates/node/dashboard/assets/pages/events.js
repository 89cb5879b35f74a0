// The timeline of the mesh.

import { activeFilter, choice, search } from "../controls.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { detail, empty, message, omitted, stateIcon, time, versionLink } from "../widgets.js";

/** @type {import("../page.js").Page<import("../views.js").Events>} */
export const events = {
  title: "Events",
  summary: "Problems, elections, nodes, config, endpoints and certificates on one timeline",
  parameters: ["search", "kind", "node"],
  controls: () => [
    search("Search events"),
    choice("kind", "Kind", [
      ["", "All"], ["problem", "Problems"],
      ["election", "Elections"], ["node", "Nodes"], ["config", "Config"], ["rollout", "Roll-outs"],
      ["deploy", "Deploys"],
      ["endpoint", "Endpoints"], ["certificate", "Certificates"], ["store", "Store"],
    ]),
    activeFilter("node", "Node"),
  ],
  render(data) {
    if (data.events.length === 0) return h("section.card", {}, empty("No events match"));
    const items = data.events.map(({ id, time_ms, severity, kind, subject, message: text, nodes, version }) => {
      const source = nodes.length > 0 && ` · reported by ${format.some(nodes, 3)}`;
      const name = version !== null && subject === `version ${version}` ? versionLink(version) : subject;
      const related = version !== null && name === subject && [" · ", versionLink(version)];
      return h(
        "li",
        { key: id },
        h("div.when", {}, format.clock(time_ms), detail(time(time_ms, data.origin.time_ms))),
        stateIcon(severity),
        h("div", {}, h("strong", {}, name), " ", message(text), detail(kind, source, related)),
      );
    });
    return h("section.card", {}, h("ol.timeline", {}, items), omitted(data.omitted));
  },
};
