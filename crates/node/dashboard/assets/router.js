// Keeps what is shown in the URL: the last path segment names the page, and the query holds its filters and selection.

/** @typedef {Record<string, string | number | null | undefined>} Query Empty values are left out. */
/** @typedef {"page" | "parameters" | "typing" | "redraw"} Change */

/** @type {(change: Change) => void} */
let notify = () => {};
let shownPage = currentPage();
/** @type {(() => void)[]} */
const resets = [];

export function currentPage() {
  return location.pathname.split("/").pop() || "overview";
}

export function currentParameters() {
  return new URLSearchParams(location.search);
}

/** Returns a relative URL. @param {string} page @param {Query} [query] */
export function url(page, query = {}) {
  const search = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) {
    if (value !== null && value !== undefined && value !== "") search.set(name, String(value));
  }
  const text = search.toString();
  return text ? `${page}?${text}` : page;
}

/** Returns the current URL with some parameters changed. @param {Query} changes */
export function urlWith(changes) {
  return url(currentPage(), { ...Object.fromEntries(currentParameters()), ...changes });
}

/** @param {string} target */
export function navigate(target) {
  if (new URL(target, location.href).href !== location.href) history.pushState(null, "", target);
  announce();
}

/** Changes a parameter without adding a history entry for each key. @param {string} name @param {string} text */
export function type(name, text) {
  history.replaceState(null, "", urlWith({ [name]: text, before: null }));
  notify("typing");
}

/** Runs `reset` whenever a link, a form or the back button is followed, before drawing. @param {() => void} reset */
export function onNavigate(reset) {
  resets.push(reset);
}

/** Draws the page again, after a change of state that is not in the URL. */
export function redraw() {
  notify("redraw");
}

/** Fetches the page's view again, after a write. */
export function reload() {
  notify("page");
}

/** Follows links and the back button without loading the document again. @param {typeof notify} listener */
export function startRouter(listener) {
  notify = listener;
  addEventListener("popstate", announce);
  addEventListener("click", (event) => {
    const target = event.target instanceof Element && event.target.closest("a:not([download])")?.getAttribute("href");
    const opensElsewhere = event.ctrlKey || event.metaKey || event.shiftKey || event.altKey;
    if (!target || opensElsewhere || event.defaultPrevented) return;
    event.preventDefault();
    navigate(target);
  });
}

function announce() {
  const previous = shownPage;
  shownPage = currentPage();
  for (const reset of resets) reset();
  notify(previous === shownPage ? "parameters" : "page");
}
