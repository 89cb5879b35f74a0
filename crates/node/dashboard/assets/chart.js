// Charts of the last 15 minutes. Pointing at one shows the figures of that moment in all of them.

/** @import { Sample, Traffic } from "./views.js" */
/** @import { Tone } from "./widgets.js" */
import { h } from "./dom.js";
import * as format from "./format.js";
import { redraw } from "./router.js";

/**
 * @typedef {{ name: string, tone: Tone, value: (traffic: Traffic) => number | null }} Series
 * @typedef {{ title: string, series: Series[], unit: (value: number) => string }} Chart The first series leads.
 * @typedef {{ nowMs: number, current: Traffic, samples: Sample[], marks: Mark[] }} Timeline
 * @typedef {{ timeMs: number, label: string }} Mark
 */

/** The time axis is the shortest of these that holds all samples, so that a new mesh's charts are readable. */
const WINDOWS_MS = [90_000, 180_000, 360_000, 540_000];
const WINDOW_MAX_MS = 900_000;

/** Where the pointer is, in percent of a chart's width. @type {number | null} */
let pointer = null;

/** @param {Chart} spec @param {Timeline} timeline */
export function chart({ title, series, unit }, { nowMs, current, samples, marks }) {
  const windowMs = WINDOWS_MS.find((length) => samples[0]?.time_ms >= nowMs - length) ?? WINDOW_MAX_MS;
  const ticks = [3, 2, 1].map((thirds) => `−${format.duration((windowMs * thirds) / 3)}`);
  const xOf = (/** @type {number} */ timeMs) => 100 - (100 * (nowMs - timeMs)) / windowMs;
  const visible = samples.filter((sample) => xOf(sample.time_ms) >= 0);
  const peak = Math.max(0, ...series.flatMap(({ value }) => visible.map(({ traffic }) => value(traffic) ?? 0)));
  const top = roundUp(peak);
  const pointed = nearest(visible, xOf);
  const reading = (/** @type {Series} */ { value }) => {
    const figure = value(pointed?.traffic ?? current);
    return figure === null ? format.NONE : unit(figure);
  };
  const lines = series.map(({ tone, value }, index) => {
    const points = visible.map(({ time_ms, traffic }) => ({ x: xOf(time_ms), value: value(traffic) }));
    const { line, area } = paths(points, top);
    return h("g", { class: tone }, index === 0 && h("path.area", { d: area }), h("path.line", { d: line }));
  });
  const rule = (/** @type {number} */ x, /** @type {string} */ kind) =>
    x >= 0 && h("line", { class: kind, x1: x, x2: x, y1: 0, y2: 100 });
  const drawing = h(
    "svg",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none", onpointermove: point, onpointerleave: point },
    h("path.grid", { d: "M0 0H100M0 50H100M0 100H100" }),
    marks.map((mark) => rule(xOf(mark.timeMs), "mark")),
    lines.reverse(),
    pointed && rule(xOf(pointed.time_ms), "cursor"),
  );
  const legend = series.map((one, index) =>
    h("span.legend", { class: one.tone }, one.name, index > 0 && h("b", {}, reading(one))),
  );
  const recent = marks.filter((mark) => xOf(mark.timeMs) >= 0).map((mark) => mark.label);
  return h(
    "section.card.chart",
    {},
    h("header", {}, h("h2", {}, title), h("span.detail", {}, pointed ? format.clock(pointed.time_ms) : "now")),
    h("div.reading", {}, h("span.figure", {}, reading(series[0])), legend),
    h(
      "div.plot",
      { role: "img", "aria-label": `Peak of the last 15 minutes: ${unit(peak)}`, title: recent.join(", ") || null },
      h("div.y-axis", {}, [top, top / 2, 0].map((value) => h("span", {}, unit(value)))),
      drawing,
      h("div.x-axis", {}, [...ticks, "now"].map((text) => h("span", {}, text))),
    ),
  );
}

/** @param {PointerEvent} event */
function point(event) {
  const { left, width } = /** @type {Element} */ (event.currentTarget).getBoundingClientRect();
  pointer = event.type === "pointerleave" ? null : (100 * (event.clientX - left)) / width;
  redraw();
}

/** @param {Sample[]} samples @param {(timeMs: number) => number} xOf */
function nearest(samples, xOf) {
  const x = pointer;
  if (x === null || samples.length === 0) return null;
  const distance = (/** @type {Sample} */ sample) => Math.abs(xOf(sample.time_ms) - x);
  return samples.reduce((best, sample) => (distance(sample) < distance(best) ? sample : best));
}

/** The top of an axis whose half is a round number too. @param {number} peak */
function roundUp(peak) {
  if (peak <= 0) return 1;
  const magnitude = 10 ** Math.floor(Math.log10(peak));
  return magnitude * ([1, 2, 3, 4, 6, 8].find((step) => step * magnitude >= peak) ?? 10);
}

/** Unknown values leave a gap. @param {{ x: number, value: number | null }[]} points @param {number} top */
function paths(points, top) {
  /** @type {[string, string][][]} */
  const runs = [[]];
  for (const { x, value } of points) {
    if (value === null) runs.push([]);
    else runs[runs.length - 1].push([x.toFixed(2), (100 - (100 * value) / top).toFixed(2)]);
  }
  const drawn = runs.filter((run) => run.length > 0);
  return {
    line: drawn.map((run) => `M${run.join("L")}h0`).join(""),
    area: drawn.map((run) => `M${run[0][0]},100L${run.join("L")}V100z`).join(""),
  };
}
