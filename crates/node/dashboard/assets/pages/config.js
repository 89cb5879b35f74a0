// The resources of the config, and the text of the selected one.

/** @import { Config } from "../views.js" */
import { activeFilter, choice, search } from "../controls.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { urlWith } from "../router.js";
import { badge, card, detail, empty, link, message, notice, omitted } from "../widgets.js";
import { yaml } from "./source.js";

/** @type {import("../page.js").Page<Config>} */
export const config = {
  title: "Config",
  summary: "The resources of the mesh; private keys and secret values are never shown",
  parameters: ["search", "kind", "version", "resource"],
  controls: () => [
    search("Search resources"),
    choice("kind", "Kind", [
      ["", "All"], ["Listener", "Listeners"], ["VirtualHost", "Virtual hosts"], ["Cluster", "Clusters"],
      ["Settings", "Settings"], ["Secret", "Secrets"], ["Plugin", "Plugins"],
    ]),
    activeFilter("version", "Version"),
    activeFilter("resource", "Resource"),
  ],
  render(data, parameters) {
    const selected = parameters.get("resource");
    return h("div.split", {}, list(data, selected), resource(data, selected));
  },
};

/** @param {Config} data @param {string | null} selected */
function list({ resources, version, omitted: rest }, selected) {
  const items = resources.map(({ id, kind, name, owner, refused_by }) =>
    h(
      "a",
      { key: id, href: urlWith({ resource: id }), "aria-current": id === selected && "true" },
      h("div", {}, name, detail(kind, owner && ` · owned by ${owner}`)),
      refused_by.length > 0 && badge("refused"),
    ),
  );
  return card(
    { title: `Version ${version}`, aside: link("history", {}, "History") },
    items.length > 0 ? h("div.resources", {}, items) : empty("No resources match"),
    omitted(rest),
  );
}

/** @param {Config} data @param {string | null} selected */
function resource({ resources, document }, selected) {
  if (!selected || document === null) return h("section.card", {}, empty("Select a resource to see its text"));
  const refusals = resources.find(({ id }) => id === selected)?.refused_by ?? [];
  const notices = refusals.map(({ node, error }) => notice("bad", `Refused by ${node}: `, message(error)));
  return card({ title: format.shortName(selected) }, notices.length > 0 && h("div.body", {}, notices), yaml(document));
}
