// Line icons on a grid of 16 by 16.

import { h } from "./dom.js";

const CIRCLE = "M8 1.75a6.25 6.25 0 1 0 0 12.5a6.25 6.25 0 1 0 0-12.5";
const PATHS = {
  overview: "M2 2h5v6H2zM9.5 2H14v3.5H9.5zM9.5 8H14v6H9.5zM2 10.5h5V14H2z",
  graph: "M1.5 6.5h3v3h-3zM11.5 2h3v3h-3zM11.5 11h3v3h-3zM4.5 8C8 8 8 3.5 11.5 3.5M4.5 8C8 8 8 12.5 11.5 12.5",
  services: "M6.5 1.5h3v3h-3zM1.5 11h3v3h-3zM11.5 11h3v3h-3zM7 4.5L3.5 11M9 4.5l3.5 6.5M4.5 12.5h7",
  top: "M2 3.5h12M2 8h8M2 12.5h4",
  endpoints: "M2 2.5h12V7H2zM2 9h12v4.5H2zM4.5 4.75h.1M4.5 11.25h.1",
  errors: `${CIRCLE}M8 4.75v3.75M8 11v.1`,
  events: `${CIRCLE}M8 4.5V8l2.5 1.5`,
  config: "M3.5 1.75h6l3 3v9.5h-9zM6 8h4M6 11h4",
  history: "M2 8a6 6 0 1 0 1.8-4.3L2 5.5M2 2.5v3h3M8 5v3l2 1.5",
  impact: `${CIRCLE}V8l5.4 3.1`,
  rollouts: "M2 14v-3.5h4V6.5h4v-4h4V14z",
  certificates: "M8 1.75l5.25 2V8c0 3-2.25 5.25-5.25 6.25C5 13.25 2.75 11 2.75 8V3.75zM6 8l1.5 1.5L10 6.5",
  xds: "M1.5 6.5h3v3h-3zM4.5 8H14M8 8V3h6M8 8v5h6",
  explain: "M7 2a5 5 0 1 0 0 10A5 5 0 1 0 7 2M10.75 10.75L14 14",
  doctor: "M1.5 8h3l2-5l3 10l2-5h3",
  keys: "M5 8a3 3 0 1 0 0 6a3 3 0 1 0 0-6M7.25 8.75L13.5 2.5M11.5 4.5l2 2",
  store: "M2.5 4a5.5 2 0 1 0 11 0a5.5 2 0 1 0-11 0v8a5.5 2 0 0 0 11 0V4M2.5 8a5.5 2 0 0 0 11 0",
  folder: "M1.75 3h4.5l1.5 2h6.5v8h-12.5z",
  ok: `${CIRCLE}M5.5 8.25l1.75 1.75l3.25-3.75`,
  warn: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.1",
  bad: `${CIRCLE}M5.75 5.75l4.5 4.5M10.25 5.75l-4.5 4.5`,
  info: `${CIRCLE}M8 7.5V11M8 5v.1`,
  idle: `${CIRCLE}M5.5 8h5`,
  pause: "M5.5 3v10M10.5 3v10",
  play: "M4.5 2.75L13 8l-8.5 5.25z",
  theme: `${CIRCLE}v12.5M8 5l4-1.5M8 8.5L14 6.5M8 12l6-2.25`,
  menu: "M2 4h12M2 8h12M2 12h12",
  close: "M4 4l8 8M12 4l-8 8",
  plus: "M3 8h10M8 3v10",
  minus: "M3 8h10",
  fit: "M2 6V2h4M10 2h4v4M14 10v4h-4M6 14H2v-4",
};

/** @typedef {keyof typeof PATHS} IconName */

/** @param {IconName} name @param {import("./dom.js").Props} [props] */
export function icon(name, props = {}) {
  const attributes = { viewBox: "0 0 16 16", width: 16, height: 16, "aria-hidden": "true", ...props };
  return h("svg.icon", attributes, h("path", { d: PATHS[name] }));
}
