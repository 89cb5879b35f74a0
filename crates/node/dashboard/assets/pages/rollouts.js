// The active roll-out and the finished ones.

import { h } from "../dom.js";
import { empty } from "../widgets.js";
import { rolloutCard } from "./rollout-card.js";

/** @type {import("../page.js").Page<import("../views.js").Rollouts>} */
export const rollouts = {
  title: "Roll-outs",
  summary: "Staged changes, and how each stage was judged",
  render({ current, finished, origin }) {
    const all = current ? [current, ...finished] : finished;
    if (all.length > 0) return all.map((rollout) => rolloutCard(rollout, origin.time_ms));
    const hint = "`skein apply --rollout -f FILE` sends a change to one node first, and reverts it if it does harm.";
    return h("section.card", {}, empty("No roll-outs yet", hint));
  },
};
