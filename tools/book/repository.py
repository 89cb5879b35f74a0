"""An mdBook preprocessor that makes the links which leave the manual work in the site.

Pages link to files such as ../SECURITY.md by their place in the repository, and there is no public URL to send the
site's readers to. So each linked file becomes a page below repository/, and the link is rewritten. Links to missing
files are rewritten too, and left for the link checker to report.

The pages in docs/internals are not part of the manual, so SUMMARY.md does not list them. They are added in the same way
when a page links to them, but keep their paths. docs/book.css hides all added pages from the navigation.
"""

import json
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
INTERNALS = DOCS / "internals"
# Code matches first, so that nothing in it is taken for a link.
CODE_OR_LINK = re.compile(r"(?P<ticks>`+).*?(?P=ticks)|\]\((?P<path>[^\s:#)]+)(?=[#)])", re.DOTALL)

Chapter = dict[str, Any]


def site_path(file: Path) -> Path:
    if file.is_relative_to(DOCS):
        return file.relative_to(DOCS)
    return Path("repository", str(file.relative_to(ROOT)).removesuffix(".md") + ".md")


def is_outside_the_manual(file: Path) -> bool:
    if file.is_relative_to(INTERNALS):
        return file.suffix == ".md"
    return not file.is_relative_to(DOCS)


def as_markdown(file: Path) -> str:
    if file.suffix == ".md":
        return file.read_text(encoding="utf-8")
    title = f"# `{file.relative_to(ROOT)}`\n\n"
    if file.is_dir():
        entries = "".join(f"- `{name}`\n" for name in sorted(os.listdir(file)))
        return f"{title}This directory of Skein's source contains:\n\n{entries}"
    return f"{title}`````{file.suffix[1:]}\n{file.read_text(encoding='utf-8')}\n`````\n"


def relocate(chapter: Chapter, file: Path) -> set[Path]:
    """Moves the chapter of `file` to its place in the site, and returns the linked files outside the manual."""
    linked = set()

    def rewrite(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        target = (file.parent / match["path"]).resolve()
        if target.exists() and is_outside_the_manual(target):
            linked.add(target)
        return "](" + os.path.relpath(site_path(target), site_path(file).parent)

    chapter["path"] = chapter["source_path"] = str(site_path(file))
    chapter["content"] = CODE_OR_LINK.sub(rewrite, chapter["content"])
    return linked


def chapters(items: list[Any]) -> Iterator[Chapter]:
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def add_linked_files(items: list[Any]) -> None:
    """Adds the linked files that SUMMARY.md does not list, below its last entry."""
    listed = list(chapters(items))
    pages = {(DOCS / chapter["path"]).resolve(): chapter for chapter in listed if chapter["path"]}
    linked = {target for file, chapter in pages.items() for target in relocate(chapter, file)}
    parent = listed[-1]
    while missing := sorted(linked - pages.keys()):
        for file in missing:
            pages[file] = {
                "name": str(file.relative_to(ROOT)),
                "content": as_markdown(file),
                "number": [*parent["number"], len(parent["sub_items"]) + 1],
                "parent_names": [parent["name"]],
                "sub_items": [],
            }
            linked |= relocate(pages[file], file)
            parent["sub_items"].append({"Chapter": pages[file]})


# mdBook first asks `supports RENDERER`, and takes exit code 0 for yes.
if __name__ == "__main__" and len(sys.argv) == 1:
    _context, book = json.load(sys.stdin)
    add_linked_files(book["items"])
    json.dump(book, sys.stdout)
