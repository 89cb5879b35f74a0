"""Finds the checks below tests/, by the comments at the top of their files."""

import itertools
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from .programs import Need

TIERS = ("ci", "middle", "long")
MIDDLE_SECONDS = 60
AREAS = ("store", "proxy", "tls", "services", "changes", "imports", "xds", "operations", "compat", "harness")
DECLARATION = re.compile(r"# (tier|area|summary|needs|takes|timeout|alone|part-of): (.+)")
BUILD_DIRECTORIES = {"target", "node_modules", "__pycache__"}


@dataclass(frozen=True)
class Check:
    name: str
    path: Path
    is_in_ci: bool
    areas: list[str]
    summary: str
    needs: list[Need]
    usual_seconds: int
    timeout_seconds: int
    runs_alone: bool

    @property
    def runs_cargo(self) -> bool:
        return any(need.name == "cargo" for need in self.needs)

    @property
    def tier(self) -> str:
        if self.is_in_ci:
            return "ci"
        return "long" if self.usual_seconds > MIDDLE_SECONDS or self.runs_cargo or self.runs_alone else "middle"


def discover(tests: Path) -> tuple[list[Check], list[str]]:
    """The checks, and a problem for each script that is in no tier or is declared wrongly."""
    checks: dict[str, Check] = {}
    parts: dict[Path, str] = {}
    problems: dict[Path, str] = {}
    for path, fields in _scripts(tests):
        if "part-of" in fields and "tier" not in fields:
            parts[path] = fields["part-of"]
            continue
        try:
            check = _parse(path, fields)
            if checks.setdefault(check.name, check) is not check:
                raise ValueError(f"another check is named {check.name}")
        except ValueError as error:
            problems[path] = str(error)
    for path, names in parts.items():
        if unknown := set(names.split()) - set(checks):
            problems[path] = f"no check is named {min(unknown)}"
    return list(checks.values()), [f"{path.relative_to(tests.parent)}: {text}" for path, text in problems.items()]


def _scripts(tests: Path) -> Iterator[tuple[Path, dict[str, str]]]:
    """Every file that can be run or has declarations, except the runner."""
    for directory, children, names in os.walk(tests):
        children[:] = sorted(set(children) - BUILD_DIRECTORIES)
        for path in sorted({Path(directory, name) for name in names} - {tests / "system/run"}):
            text = path.read_text(errors="replace")
            fields: dict[str, str] = {}
            for line in itertools.takewhile(lambda it: it.startswith("#"), text.splitlines()):
                if found := DECLARATION.fullmatch(line):
                    fields[found[1]] = f"{fields.get(found[1], '')} {found[2]}".strip()
            is_entry_point = text.startswith("#!/") or re.search(r"(?m)^if __name__ ==", text)
            if fields or is_entry_point or os.access(path, os.X_OK):
                yield path, fields


def _parse(path: Path, fields: dict[str, str]) -> Check:
    if fields.get("tier") not in ("ci", "long"):
        raise ValueError("it is in no tier; declare `# tier: ci`, `# tier: long` or `# part-of: CHECK`")
    if "summary" not in fields:
        raise ValueError("it has no `# summary:`")
    if not os.access(path, os.X_OK):
        raise ValueError("it is not executable")
    areas = fields.get("area", "").split()
    if not areas or not set(areas) <= set(AREAS):
        raise ValueError(f"its `# area:` must name some of {', '.join(AREAS)}")
    return Check(
        name=(path.parent.name if path.stem == "main" else path.stem).replace("_", "-"),
        path=path,
        is_in_ci=fields["tier"] == "ci",
        areas=areas,
        summary=fields["summary"],
        needs=[Need.parse(it) for it in fields.get("needs", "").split()],
        usual_seconds=_seconds(fields.get("takes", "30s")),
        timeout_seconds=_seconds(fields.get("timeout", "10m")),
        runs_alone="alone" in fields,
    )


def _seconds(text: str) -> int:
    if not (found := re.fullmatch(r"(\d+)([sm])", text)):
        raise ValueError(f"the duration {text!r} must look like 30s or 10m")
    return int(found[1]) * {"s": 1, "m": 60}[found[2]]
