// The frame around every page: navigation, title, and the state of the connection.

/** @import { Page } from "./page.js" */
/** @import { Poller } from "./poller.js" */
import { access } from "./access.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { icon } from "./icons.js";
import { NAVIGATION, PAGES } from "./pages.js";
import { currentParameters, onNavigate, redraw, url } from "./router.js";
import { isDark, toggleTheme } from "./theme.js";
import { card, message, notice } from "./widgets.js";

/** The navigation, without the pages that the user may not see. */
const MENU = NAVIGATION.flatMap(({ title, pages: all }) => {
  const pages = all.filter((name) => !access.denied_pages.includes(name));
  return pages.length > 0 ? { title, pages } : [];
});

/** Only narrow screens have a menu. */
let isMenuOpen = false;
onNavigate(() => (isMenuOpen = false));

/** @param {string} name @param {Poller} poller */
export function shell(name, poller) {
  const page = PAGES[name];
  const parameters = currentParameters();
  const { data, error, isLoading, isDisconnected, isPaused, needsSkeinUi } = poller;
  const controls = !needsSkeinUi && page.controls?.(parameters, data);
  const placeholder = needsSkeinUi ? aboutSkeinUi() : isLoading && !error && h("div.empty", {}, "Loading…");
  const content = data ? page.render(data, parameters) : placeholder;
  return [
    h("button.skip", { onclick: focusTitle }, "Skip to content"),
    navigation(page.parent ?? name),
    h(
      "main",
      { key: name, class: (isDisconnected || isPaused) && "frozen", "data-page": name },
      h("header.title", {}, heading(page), connection(page, poller)),
      h("div.alerts", { key: "alerts", role: "alert" }, alerts(poller)),
      controls && h("div.controls", { key: "controls" }, controls),
      h("div.content", { key: "content", class: isDisconnected && "outdated", "aria-busy": `${isLoading}` }, content),
    ),
  ];
}

export function focusTitle() {
  document.querySelector("h1")?.focus({ preventScroll: true });
}

function aboutSkeinUi() {
  const paragraphs = [
    "This is a server's admin port, which never serves keys: they are read with your own login and its permissions.",
    "Run `skein ui --keys` on a server, or wherever you have logged in. It opens this dashboard with the keys.",
    "Add `--edit` to create, edit and delete them.",
  ];
  const body = h("div.body", {}, paragraphs.map((text) => h("p", {}, message(text))));
  return card({ title: "Open this page with skein ui" }, body);
}

/** @param {boolean} isOpen */
function setMenu(isOpen) {
  isMenuOpen = isOpen;
  redraw();
}

/** @param {Page<any>} page */
function heading(page) {
  return h("div", {}, h("h1", { tabindex: -1 }, page.title), h("p", {}, page.summary));
}

/** The URL at which a page starts. @param {string} name */
function home(name) {
  return url(name, { prefix: name === "keys" ? access.keys_root : null });
}

/** @param {string} current */
function navigation(current) {
  const onkeydown = (/** @type {KeyboardEvent} */ event) => {
    if (event.key !== "Escape" || !isMenuOpen) return;
    setMenu(false);
    document.getElementById("menu")?.focus();
  };
  const groups = MENU.map(({ title, pages }) => {
    const links = pages.map((name) =>
      h("a", { href: home(name), "aria-current": name === current && "page" }, icon(name), PAGES[name].title),
    );
    return h("div.group", { role: "group", "aria-label": title }, h("span", { "aria-hidden": "true" }, title), links);
  });
  const switchTheme = () => {
    toggleTheme();
    redraw();
  };
  const logo = h("img", { src: "assets/icon.svg", alt: "", width: 26, height: 26 });
  const menu = { id: "menu", "aria-expanded": `${isMenuOpen}`, onclick: () => setMenu(!isMenuOpen) };
  return h(
    "nav",
    { "aria-label": "Pages", class: isMenuOpen && "open", onkeydown },
    h("a.brand", { href: home(MENU[0]?.pages[0] ?? "overview") }, logo, "Skein"),
    h("button", menu, icon(isMenuOpen ? "close" : "menu"), "Menu"),
    groups,
    h("button", { id: "theme", onclick: switchTheme }, icon("theme"), isDark() ? "Light theme" : "Dark theme"),
  );
}

/** @param {Page<any>} page @param {Poller} poller */
function connection(page, poller) {
  if (page.isStatic || poller.isDenied || poller.needsSkeinUi) return null;
  const { data, isPaused, isDisconnected } = poller;
  const [tone, state] = isDisconnected ? ["bad", "Disconnected"] : isPaused ? ["warn", "Paused"] : ["ok", "Live"];
  const action = isPaused ? "Resume" : "Pause";
  return h(
    "div.connection",
    {},
    h("span.legend", { class: tone }, state),
    data && h("span.quiet", { key: "origin" }, `${format.clock(data.origin.time_ms)} from ${data.origin.reported_by}`),
    h("button.button", { id: "pause", onclick: () => poller.togglePause() }, icon(isPaused ? "play" : "pause"), action),
  );
}

/** @param {Poller} poller */
function alerts({ data, error, isDisconnected }) {
  const outdated = data && ` This is the state at ${format.clock(data.origin.time_ms)}.`;
  if (error && isDisconnected) return notice("bad", h("strong", {}, "No update: "), message(error), ".", outdated);
  if (error) return notice("bad", message(error));
  const loss = data?.origin.quorum_loss;
  return [loss ? notice("bad", message(loss)) : null, missingReports(data?.origin.missing ?? [])];
}

/** @param {{ node: string, reason: string }[]} missing */
function missingReports(missing) {
  if (missing.length === 0) return null;
  const nodes = format.some(missing.map(({ node, reason }) => `${node} ${reason}`), 3);
  return notice("warn", h("strong", {}, `No report from ${format.plural(missing.length, "node")}: `), nodes);
}
