#!/usr/bin/env python3
# tier: ci
# area: compat
# summary: Every command, flag, config field and metric of the latest release is still offered
"""Compares this build with the latest release's surface.txt. With --record, writes that of the binary under test.

removed.txt lists exactly what this build no longer offers.

A line of either file names places, and what each of them offers. A flag that ends in `=` requires a value, and a word
that begins with `=` is a keyword. Metrics are read from the manual, which `cargo test` compares with those of running
nodes, because no single mesh exports them all.
"""

import argparse
import functools
import json
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness.checks import check, passed
from harness.hosts import Host
from harness.paths import ROOT
from harness.sandbox import sandbox

HERE = Path(__file__).resolve().parent
# A place, and one thing that it offers: ("skein get", "--rev=").
Offer = tuple[str, str]


def listed_flags(text: str) -> set[str]:
    rows = re.findall(r"(?m)^  (?:(-\w), | {4})(--[\w-]+)(?:( <)| ?\[|  |$)", text)
    return {flag + ("=" if value else "") for *flags, value in rows for flag in flags if flag}


@functools.cache
def help_text(host: Host, command: str) -> str:
    return host.run(*command.split(), "--help")


@functools.cache
def accepts(host: Host, command: str, flag: str) -> bool:
    """Asks the parser, since --help may hide a flag. The command never runs."""
    done = host.attempt(*command.split(), flag.rstrip("="), "--help")
    if flag.endswith("="):
        return "a value is required for" in done.stderr
    return done.returncode == 0


def commands(host: Host, command: str = "skein") -> Iterator[Offer]:
    text = help_text(host, command)
    flags = listed_flags(text)
    # Aliases, which the descriptions mention.
    flags |= accepted(host, command, " ".join(re.findall(r"\[alias(?:es)?: (.*?)\]", text)), flags)
    yield from ((command, flag) for flag in flags)
    for name in set(re.findall(r"(?m)^  ([a-z][\w-]*)  +\S", text)) - {"help"}:
        if host.attempt("skein", "help", *command.split()[1:], name).returncode == 0:
            yield from commands(host, f"{command} {name}")


def accepted(host: Host, command: str, text: str, known: set[str]) -> set[str]:
    """The further flags of `command` that `text` mentions."""
    names = set(re.findall(r"--[a-z][\w-]*", text)) - {flag.rstrip("=") for flag in known}
    return {flag for name in names for flag in (name, f"{name}=") if accepts(host, command, flag)}


def config_fields(host: Host) -> Iterator[Offer]:
    schema = json.loads(host.skein("config", "schema"))

    def walk(node: Any, path: str, ancestors: tuple[str, ...]) -> Iterator[Offer]:
        if not isinstance(node, dict):
            return
        if (reference := node.get("$ref")) and reference not in ancestors:
            yield from walk(schema["$defs"][reference.rpartition("/")[2]], path, (*ancestors, reference))
        for keyword in [node["const"]] if "const" in node else node.get("enum", []):
            yield path, f"={keyword}"
        for name, child in node.get("properties", {}).items():
            yield path, name
            yield from walk(child, f"{path}.{name}", ancestors)
        variants = [it for key in ("oneOf", "anyOf", "allOf") for it in node.get(key, [])]
        for child in (*variants, node.get("items"), node.get("additionalProperties")):
            yield from walk(child, path, ancestors)

    for kind in schema["oneOf"]:
        yield from walk(kind, kind["properties"]["kind"]["const"], ())


def page(docs: Path, name: str) -> str:
    return next(docs.rglob(name)).read_text()


def metrics(docs: Path) -> Iterator[Offer]:
    rows = re.findall(r"(?m)^\| `(\w+)` \| (counter|gauge|histogram) ", page(docs, "metrics.md"))
    return ((f"metric {kind}", name) for name, kind in rows)


def record(host: Host, docs: Path) -> None:
    path = HERE / host.skein("--version").split()[1].rpartition(".")[0] / "surface.txt"
    check(not path.exists(), f"{path} exists, and must not change")
    places, lines = defaultdict(set), defaultdict(list)
    for place, item in (*commands(host), *config_fields(host), *metrics(docs)):
        places[place].add(item)
    # `init` and `join` hide most flags of a node, and only the manual lists those that 0.6's `node` hides.
    text = help_text(host, "skein node") + page(docs, "node-flags.md")
    for command in ("skein node", "skein init", "skein join"):
        places[command] |= accepted(host, command, text, places[command])
    for place, items in sorted(places.items()):
        lines[" ".join(sorted(items))].append(place)
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(f"{', '.join(names)}: {items}\n" for items, names in lines.items()))
    passed(f"recorded {path}")


def read(path: Path) -> set[Offer]:
    lines = (line.split(": ") for line in path.read_text().splitlines())
    return {(place, item) for places, items in lines for place in places.split(", ") for item in items.split()}


def listing(offers: set[Offer]) -> str:
    return "".join(f"\n  {place}: {item}" for place, item in sorted(offers))


def compare(host: Host, path: Path) -> None:
    release, recorded, removed = path.parent.name, read(path), read(HERE / "removed.txt")
    offered = {*config_fields(host), *metrics(ROOT / "docs")}
    for command in {place for place, _ in recorded if place.startswith("skein")}:
        listed = listed_flags(help_text(host, command))
        flags = (flag for place, flag in recorded if place == command)
        offered |= {(command, flag) for flag in flags if flag in listed or accepts(host, command, flag)}
    missing = recorded - offered
    check(missing <= removed, f"{release} offered these, and this build does not:{listing(missing - removed)}")
    check(removed <= missing, f"removed.txt lists these, which were not removed:{listing(removed - missing)}")
    passed(f"{len(recorded - missing)} flags, config fields, keywords and metrics of {release} are still offered")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", type=Path, metavar="DOCS", help="the docs directory of the binary's release")
    options = parser.parse_args()
    with sandbox() as box:
        if options.record:
            record(box, options.record)
            return
        paths = list(HERE.glob("*/surface.txt"))
        check(len(paths) == 1, "only the latest release must have a surface.txt")
        compare(box, paths[0])


if __name__ == "__main__":
    main()
