// The entry point: connects the URL, the poller and the document.

import { render } from "./dom.js";
import { apiUrl } from "./page.js";
import { PAGES } from "./pages.js";
import { Poller } from "./poller.js";
import { currentPage, currentParameters, startRouter } from "./router.js";
import { focusTitle, shell } from "./shell.js";
import { restoreTheme } from "./theme.js";

/** How long typing must pause before the search is sent. */
const TYPING_DELAY_MS = 200;

const root = /** @type {Element} */ (document.getElementById("app"));
const poller = new Poller(draw);

function draw() {
  document.title = `${PAGES[currentPage()].title} · Skein`;
  render(root, shell(currentPage(), poller));
}

/** @param {import("./router.js").Change} change */
function show(change) {
  const name = currentPage();
  const isLive = !PAGES[name].isStatic;
  poller.watch(apiUrl(name, PAGES[name], currentParameters()), {
    isLive,
    // Nothing else updates a static page, so the same question is asked again too.
    keepsData: isLive && change !== "page",
    delayMs: change === "typing" ? TYPING_DELAY_MS : 0,
  });
  draw();
}

restoreTheme();
startRouter((change) => {
  if (change === "redraw") return draw();
  show(change);
  if (change !== "page") return;
  scrollTo(0, 0);
  focusTitle();
});
addEventListener("keydown", (event) => {
  const search = document.getElementById("search");
  const isTyping = event.target instanceof Element && event.target.matches("input, textarea, select");
  if (event.key !== "/" || event.ctrlKey || event.metaKey || isTyping || !search) return;
  event.preventDefault();
  search.focus();
});
show("page");
