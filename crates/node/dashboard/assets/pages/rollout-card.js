// One roll-out: its stages, the figures that each is judged by, and why it ended.

/** @import { Rollout, Stage, StageFigures } from "../views.js" */
import { h } from "../dom.js";
import * as format from "../format.js";
import { badge, bar, detail, failures, link, message, notice, time, toneOf, versionLink } from "../widgets.js";

/** What an operator can do in each state. @type {Record<string, string>} */
const NEXT_STEPS = {
  running: "To intervene, run `skein rollout pause`, `skein rollout promote` or `skein rollout abort`.",
  paused: "To go on, run `skein rollout resume`, `skein rollout promote` or `skein rollout abort`.",
  confirming: "To keep the change, run `skein config confirm`.",
};

/** @param {Rollout} rollout @param {number} nowMs */
export function rolloutCard(rollout, nowMs) {
  const { version, state, reason, ended_ms, reverted_by, confirm_by_ms } = rollout;
  const head = h(
    "header",
    {},
    h("h2", {}, `Roll-out of version ${version}`),
    badge(state),
    detail(
      ["Started ", time(rollout.started_ms, nowMs), ` by ${format.author(rollout.author)}`],
      ended_ms !== null && `, ended after ${format.duration(ended_ms - rollout.started_ms)}`,
    ),
    h("div.links", {}, link("version", { version }, "Show the change"), link("impact", { version }, "Show its impact")),
  );
  const outcome = [
    h("strong", {}, message(reason || state)),
    reverted_by !== null && detail("Undone by ", versionLink(reverted_by), "."),
    ended_ms === null && confirm_by_ms !== null && detail("Reverts ", time(confirm_by_ms, nowMs), " unless confirmed."),
    state in NEXT_STEPS && detail(message(NEXT_STEPS[state])),
  ];
  return h(
    "section.card.rollout",
    { key: `rollout ${version}` },
    head,
    h(
      "div.body",
      {},
      rollout.message && h("p", {}, h("q", {}, rollout.message)),
      (reason || state !== "completed") && notice(toneOf(state), outcome),
      rollout.late_harm && notice("warn", [message(format.capitalized(rollout.late_harm))]),
      rollout.not_judged?.length > 0 && notice("warn", h("strong", {}, "Not judged"), detail(rollout.not_judged.join(", "))),
      !!rollout.watched_until_ms && detail("The watch for late harm ends ", time(rollout.watched_until_ms, nowMs), "."),
      rollout.stages.length > 0 && h("ol.stages", {}, rollout.stages.map(stage)),
      rollout.actions.map(({ time_ms, author, command }) =>
        detail(h("code", {}, command), ` by ${format.author(author)}, `, time(time_ms, nowMs)),
      ),
    ),
  );
}

/** @param {Stage} stage @param {number} index */
function stage({ name, state, nodes, progress_percent, changed, baseline, compared_with, evidence, note }, index) {
  const progress = state === "running" ? progress_percent : toneOf(state) === "idle" ? 0 : 100;
  const titles = ["Requests", "Errors", "Client errors", "p90"].map((title) => h("th.number", { scope: "col" }, title));
  const baselineTitle = compared_with === "before" ? "Before" : "Unchanged";
  const rows = h("tbody", {}, figures("Changed", changed), figures(baselineTitle, baseline));
  return h(
    "li",
    {},
    bar([[toneOf(state), progress]], 100),
    h("header", {}, h("h3", {}, `${index + 1}. ${format.capitalized(name)}`), badge(state)),
    detail(format.some(nodes)),
    changed && h("table", {}, h("thead", {}, h("tr", {}, h("td"), titles)), rows),
    evidence && h("p.evidence", {}, message(format.capitalized(evidence))),
    detail(message(note)),
  );
}

/** @param {string} title @param {StageFigures | null} figures */
function figures(title, figures) {
  if (!figures) return null;
  const { requests, errors, client_errors, latency_ms } = figures;
  const cells = [
    format.whole(requests),
    failures(errors, requests, "bad"),
    failures(client_errors, requests, "warn"),
    format.latency(latency_ms),
  ];
  return h("tr", {}, h("th", { scope: "row" }, title), cells.map((cell) => h("td.number", {}, cell)));
}
