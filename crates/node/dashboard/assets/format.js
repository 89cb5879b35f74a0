// Formats numbers, durations and times.

/** Shown for a figure that is not known. */
export const NONE = "–";

const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const WHOLE = new Intl.NumberFormat("en");
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const DATE = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "long" });

/** Three significant digits at most, and no more than two decimals. @param {number} value */
export function number(value) {
  if (value > 0 && value < 0.01) return "<0.01";
  return COMPACT.format(Number(value.toFixed(value < 1 ? 2 : 1)));
}

/** @param {number} count */
export function whole(count) {
  return WHOLE.format(count);
}

/** @param {number} count @param {string} noun */
export function plural(count, noun) {
  return `${whole(count)} ${noun}${count === 1 ? "" : "s"}`;
}

/** @param {number} count */
export function bytes(count) {
  const power = Math.min(Math.floor(Math.log2(Math.max(count, 1)) / 10), 4);
  return `${whole(Number((count / 1024 ** power).toFixed(1)))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} perSecond */
export function rate(perSecond) {
  return `${number(perSecond)}/s`;
}

/** @param {number} part @param {number} total */
export function share(part, total) {
  return total > 0 ? percent((100 * part) / total) : NONE;
}

/** @param {number} value */
export function percent(value) {
  return `${number(Math.min(value, 100))}%`;
}

/** @param {number | null} ms */
export function latency(ms) {
  if (ms === null) return NONE;
  return ms < 1000 ? `${number(ms)} ms` : `${number(ms / 1000)} s`;
}

/** Rounds down to the largest unit that fits twice. @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.floor(seconds / 3600)} h`;
  return plural(Math.floor(seconds / 86_400), "day");
}

/** @param {number} timeMs @param {number} nowMs The node's time, because the browser's clock may be wrong. */
export function relative(timeMs, nowMs) {
  if (Math.abs(timeMs - nowMs) < 1000) return "just now";
  return timeMs > nowMs ? `in ${duration(timeMs - nowMs)}` : `${duration(nowMs - timeMs)} ago`;
}

/** @param {number} timeMs */
export function clock(timeMs) {
  return CLOCK.format(timeMs);
}

/** @param {number} timeMs */
export function date(timeMs) {
  return DATE.format(timeMs);
}

/** Drops the default namespace from `namespace/name` or `Kind/namespace/name`. @param {string} id */
export function shortName(id) {
  return id.replace(/^([A-Z]\w*\/)?default\//, "$1");
}

/** @param {string} name Empty if the mesh does not know the client. */
export function author(name) {
  return name || "an anonymous client";
}

/** @param {string} text */
export function capitalized(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** Lists the first few names, and counts the rest. @param {string[]} names @param {number} [max] */
export function some(names, max = 5) {
  const rest = names.length - max;
  return rest > 0 ? `${names.slice(0, max).join(", ")} and ${whole(rest)} more` : names.join(", ");
}
