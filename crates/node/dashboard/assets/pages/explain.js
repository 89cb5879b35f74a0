// A form for `skein explain`: how a request would be routed.

/** @import { Explain } from "../views.js" */
import { h } from "../dom.js";
import { navigate, url } from "../router.js";
import { badge, card, detail, facts, table } from "../widgets.js";

/** @type {import("../page.js").Page<Explain>} */
export const explain = {
  title: "Explain",
  summary: "How a request would be routed, without sending it",
  isStatic: true,
  query(parameters) {
    if (!parameters.get("url")) return null;
    const query = new URLSearchParams([...parameters].filter(([name]) => ["url", "method", "host"].includes(name)));
    for (const line of (parameters.get("headers") ?? "").split("\n")) {
      if (line.trim()) query.append("header", line.trim());
    }
    return query;
  },
  controls(parameters) {
    /** @param {string} label @param {string} tag @param {import("../dom.js").Props} props */
    const field = (label, tag, props) => {
      const control = h(tag, { ...props, spellcheck: "false", value: parameters.get(props.name) ?? "" });
      return h("label", { class: `field-${props.name}` }, label, control);
    };
    return h(
      "form.card.explain",
      { onsubmit: submit },
      field("Method", "input", { name: "method", placeholder: "GET" }),
      field("URL or path", "input", { name: "url", required: true, placeholder: "http://shop.example.com:8080/api" }),
      field("Host header", "input", { name: "host", placeholder: "the host of the URL" }),
      field("Headers, one per line", "textarea", { name: "headers", rows: 2, placeholder: "x-tenant: blue" }),
      h("button.button.primary", { type: "submit" }, "Explain"),
    );
  },
  render({ explanation: { listener, virtual_host: host, tried, outcome }, text, origin }) {
    const summary = facts([
      ["Listener", listener && [listener.name, detail(listener.bind)]],
      ["Virtual host", host && [host.name, detail(host.domains.join(", "))]],
      ["Outcome", outcome],
    ]);
    const routes = table(tried, (route) => route.index, [
      { title: "Route", class: "narrow", cell: (route) => route.index },
      { title: "Conditions", cell: (route) => h("span.mono", {}, route.conditions) },
      { title: "Result", cell: (route) => route.mismatch ?? badge("matches", "ok") },
    ]);
    return [
      card({ title: "Result", aside: detail(`On node ${origin.reported_by}`) }, summary, tried.length > 0 && routes),
      card({ title: "Details" }, h("pre.text", {}, text)),
    ];
  },
};

/** @param {SubmitEvent} event */
function submit(event) {
  event.preventDefault();
  const fields = [...new FormData(/** @type {HTMLFormElement} */ (event.target))];
  navigate(url("explain", Object.fromEntries(fields.map(([name, value]) => [name, String(value).trim()]))));
}
