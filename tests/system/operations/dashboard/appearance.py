"""Assertions about how the open page looks."""

import re

from harness.browser import Browser

# Returns the text whose contrast with its background is below WCAG's 4.5, and the controls that have no name.
INACCESSIBLE = """
const canvas = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });
const luminance = (layers) => {
  for (const colour of layers) { canvas.fillStyle = colour; canvas.fillRect(0, 0, 1, 1); }
  const [r, g, b] = [...canvas.getImageData(0, 0, 1, 1).data].map((v) => ((v / 255 + 0.055) / 1.055) ** 2.4);
  return 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
};
const behind = (e) => (e ? [...behind(e.parentElement), getComputedStyle(e).backgroundColor] : []);
const faint = [...document.querySelectorAll("#app *")].filter((e) => {
  if (![...e.childNodes].some((node) => node.nodeValue?.trim())) return false;
  const style = getComputedStyle(e);
  const ratio = luminance([e instanceof SVGElement ? style.fill : style.color]) / luminance(behind(e));
  return e.tagName !== "title" && Math.max(ratio, 1 / ratio) < 4.5;
});
const unnamed = [...document.querySelectorAll("a, button, input, textarea")].filter(
  (e) => !(e.textContent || e.ariaLabel || e.labels?.length));
return [...faint, ...unnamed].map((e) => e.outerHTML);
"""
# Returns the tables that scroll sideways, and the words in their cells that are broken across lines.
CRAMPED = """
const tables = [...document.querySelectorAll(".table")];
const found = tables.filter((e) => e.scrollWidth > e.clientWidth).map(() => "a table is too wide");
for (const cell of document.querySelectorAll(arguments[0])) {
  const texts = document.createTreeWalker(cell, NodeFilter.SHOW_TEXT);
  for (let text; (text = texts.nextNode()); ) {
    for (const word of text.data.matchAll(/(?<=^| )[a-z]{2,20}(?= |$)/gi)) {
      const range = new Range();
      range.setStart(text, word.index);
      range.setEnd(text, word.index + word[0].length);
      if (range.getClientRects().length > 1) found.push(word[0]);
    }
  }
}
return found;
"""
# Returns the texts of a graph that reach beyond their box or label.
CLIPPED = """
return [...document.querySelectorAll(".box text, .edge-label text")].filter((text) => {
  const [inner, outer] = [text, text.parentNode.querySelector("rect")].map((e) => e.getBBox());
  return inner.x < outer.x || inner.x + inner.width > outer.x + outer.width;
}).map((text) => text.textContent);
"""


def assert_readable_in_both_themes(browser: Browser, path: str) -> None:
    (text,) = browser.texts("main")
    assert not re.search(r"undefined|NaN|\bnull\b|\[object", text), text
    assert not (labels := browser.script(CLIPPED)), f"{path}: {labels}"
    backgrounds = set()
    for _ in range(2):
        theme = "light" if browser.texts("#theme") == ["Dark theme"] else "dark"
        assert not (elements := browser.script(INACCESSIBLE)), f"{path}, {theme}: {elements}"
        backgrounds.add(browser.script("return getComputedStyle(document.body).backgroundColor"))
        browser.screenshot(f"{path.split('?')[0]}-{theme}")
        browser.script("document.getElementById('theme').click()")
    assert len(backgrounds) == 2, backgrounds


def assert_tables_fit(browser: Browser, path: str) -> None:
    for width, cells in ((1280, "td.name"), (360, ".table td")):
        browser.resize(width, 900)
        browser.script("document.querySelector('.table')?.scrollIntoView()")
        browser.screenshot(f"{path.split('?')[0]}-{width}")
        assert not (found := browser.script(CRAMPED, cells)), f"{path} at {width} px: {found}"
        assert browser.script("return document.documentElement.scrollWidth <= innerWidth"), f"{path} at {width} px"
    browser.resize(1440, 900)


def assert_looks_right(browser: Browser, path: str) -> None:
    assert_readable_in_both_themes(browser, path)
    assert_tables_fit(browser, path)
