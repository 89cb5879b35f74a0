"""Judges the outcomes, and prints them."""

import re
from collections import defaultdict
from collections.abc import Iterator

from harness.paths import ROOT
from model import HTTP, Case
from proxies import PATHS, PEERS, SKEINS, Direct, Proxy

PAGE = "docs/reference/http-behaviour.md"
# Below these shares of comparable cases, the applications, the clients or the peers are broken.
MIN_COMPARABLE, MIN_COMPARABLE_IN_FAMILY = 0.9, 0.75
LEGEND = """A cell has one mark for each of HTTP/1.1, HTTP/2 and HTTP/3, or one for gRPC or TCP:
  . works   x fails, which does not count   D differs by a defence   F FAILS   - is not offered"""

# The error of each trial, or "" if it worked, by case name, protocol and path.
Outcomes = dict[tuple[str, str, str], str]


class Verdict:
    def __init__(self, cases: list[Case], outcomes: Outcomes) -> None:
        self.cases, self.outcomes = cases, outcomes

    def print(self) -> None:
        def row(name: str, cells: list[str]) -> None:
            print(f"{name:<{width}}", *(f"{cell:<7}" for cell in cells))

        width = max(len(case.name) for case in self.cases)
        print(LEGEND)
        row("", [path.label for path in PATHS])
        for case in sorted(self.cases, key=lambda it: bool(self._errors(it, "F"))):
            protocols = HTTP if case.protocols[0] in HTTP else case.protocols
            row(case.name, ["".join(self._mark(case, it, path.label) for it in protocols) for path in PATHS])
        self._section("Not comparable", [self._reasons(it) for it in self.cases if not self._is_comparable(it)])
        for title, mark in {"Defences": "D", "Failures": "F"}.items():
            self._section(title, [line for case in self.cases for line in self._errors(case, mark)])

    def problems(self) -> Iterator[str]:
        if failed := sum(bool(self._errors(case, "F")) for case in self.cases):
            yield f"{failed} of {len(self.cases)} cases work directly and through a peer, but not through Skein"
        families: dict[str, list[bool]] = defaultdict(list)
        for case in self.cases:
            for family in ("all", case.family):
                families[family].append(self._is_comparable(case))
        for family, rows in families.items():
            if sum(rows) < len(rows) * (MIN_COMPARABLE if family == "all" else MIN_COMPARABLE_IN_FAMILY):
                yield f"only {sum(rows)} of {len(rows)} cases are comparable in {family!r}"
        if missing := {case.defence for case in self.cases if case.defence} - documented_defences():
            yield f"the section Defences of {PAGE} lacks {', '.join(sorted(missing))}"

    def _results(self, case: Case, path: type[Proxy]) -> list[str]:
        keys = [(case.name, protocol, path.label) for protocol in (*HTTP, "grpc", "tcp")]
        return [self.outcomes[key] for key in keys if key in self.outcomes]

    def _is_comparable(self, case: Case) -> bool:
        return "" in self._results(case, Direct) and any("" in self._results(case, peer) for peer in PEERS)

    def _mark(self, case: Case, protocol: str, path: str) -> str:
        error = self.outcomes.get((case.name, protocol, path))
        if not error:
            return "-" if error is None else "."
        if path not in [it.label for it in SKEINS] or not self._is_comparable(case):
            return "x"
        return "D" if case.defence else "F"

    def _errors(self, case: Case, mark: str) -> list[str]:
        places: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
        for path in SKEINS:
            for protocol in case.protocols:
                if self._mark(case, protocol, path.label) == mark:
                    places[self.outcomes[case.name, protocol, path.label]][path.label].append(protocol)
        title = f"{case.name} ({case.defence})" if case.defence else case.name
        return [
            f"{title} [{'; '.join(' '.join([path, *it]) for path, it in paths.items())}]: {error}"
            for error, paths in places.items()
        ]

    def _reasons(self, case: Case) -> str:
        errors = [(path.label, results[0]) for path in [Direct, *PEERS] if (results := self._results(case, path))]
        return f"{case.name}: " + "; ".join(f"{path}: {error[:50]}" for path, error in errors if error)

    @staticmethod
    def _section(title: str, lines: list[str]) -> None:
        if lines:
            print(f"\n{title}:", *lines, sep="\n  ", flush=True)


def documented_defences() -> set[str]:
    section = (ROOT / PAGE).read_text().partition("\n## Defences\n")[2].partition("\n## ")[0]
    return set(re.findall(r"(?m)^\| *\*\*(.+?)\*\*", section))
