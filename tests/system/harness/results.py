"""The results of checks: their report, and the passes that a resumed run keeps."""

import functools
import hashlib
import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path

from .paths import PASSES

VERDICTS = ("passed", "failed", "skipped")


@dataclass
class Result:
    name: str
    verdict: str
    reason: str = ""
    seconds: float = 0
    # A lower bound: it omits processes that outlive their parent.
    cpu_seconds: float = 0
    # Why the check, or each of some parts, did not run.
    skips: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        times = f"{self.seconds:5.0f} s {self.cpu_seconds:5.0f} CPU s"
        return f"{self.verdict:<8}{times}  {self.name}{self.reason and f': {self.reason}'}"


class Passes:
    """The passes of one binary. Each check has its own file, so a run of other checks leaves it in place."""

    def __init__(self, skein: Path) -> None:
        self._skein = skein
        self._binary = self._identify()
        PASSES.mkdir(parents=True, exist_ok=True)

    def find(self, name: str) -> Result | None:
        try:
            stored = json.loads((PASSES / name).read_text())
        except (FileNotFoundError, ValueError):
            return None
        return Result(**stored | {"reason": "in an earlier run"}) if stored.pop("binary") == self._binary else None

    def forget(self, name: str) -> None:
        (PASSES / name).unlink(missing_ok=True)

    def note(self, result: Result) -> None:
        # A build may have replaced the binary during the run.
        if result.verdict == "passed" and self._skein.exists() and self._identify() == self._binary:
            (PASSES / result.name).write_text(json.dumps({"binary": self._binary, **asdict(result)}))

    def _identify(self) -> str:
        return _digest(self._skein, self._skein.stat().st_ctime_ns)


@functools.cache
def _digest(path: Path, _changed_at: int) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def report(results: list[Result]) -> None:
    if len(results) > 1:
        print("\n== results", *results, sep="\n")
    print(", ".join(f"{sum(it.verdict == verdict for it in results)} {verdict}" for verdict in VERDICTS))
    skips = [
        f"{'' if it.verdict == 'skipped' else 'part of '}{it.name} ({skip})" for it in results for skip in it.skips
    ]
    print(f"skipped: {'; '.join(skips) or 'nothing'}")
    with open(os.environ.get("SKEIN_SKIPPED") or os.devnull, "a") as file:
        file.writelines(f"{skip}\n" for skip in skips)
