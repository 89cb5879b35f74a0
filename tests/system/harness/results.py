"""The results of checks, and their report."""

import os
from dataclasses import dataclass, field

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
