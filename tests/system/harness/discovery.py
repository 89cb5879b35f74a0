"""Finds the checks below tests/, by the comments at the top of their files."""

import itertools
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from .programs import Need

TIERS = ("ci", "long")
DECLARATION = re.compile(r"# (tier|summary|needs|timeout|part-of): (.+)")
BUILD_DIRECTORIES = {"target", "node_modules", "__pycache__"}


@dataclass(frozen=True)
class Check:
    name: str
    path: Path
    tier: str
    summary: str
    needs: list[Need]
    timeout_seconds: int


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
    if fields.get("tier") not in TIERS:
        raise ValueError("it is in no tier; declare `# tier: ci`, `# tier: long` or `# part-of: CHECK`")
    if "summary" not in fields:
        raise ValueError("it has no `# summary:`")
    if not os.access(path, os.X_OK):
        raise ValueError("it is not executable")
    if not (timeout := re.fullmatch(r"(\d+)([sm])", fields.get("timeout", "10m"))):
        raise ValueError("its timeout must look like 30s or 10m")
    seconds = int(timeout[1]) * {"s": 1, "m": 60}[timeout[2]]
    needs = [Need.parse(it) for it in fields.get("needs", "").split()]
    name = path.parent.name if path.stem == "main" else path.stem
    return Check(name.replace("_", "-"), path, fields["tier"], fields["summary"], needs, seconds)
