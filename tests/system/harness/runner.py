"""Runs checks one after the other, and reports what passed, failed and was skipped."""

import contextlib
import os
import signal
import subprocess
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

from .checks import SKIP_EXIT_CODE
from .discovery import Check
from .paths import NODE_MODULES, ROOT
from .programs import search_path

CLEANUP_SECONDS = 20
VERDICTS = ("passed", "failed", "skipped")


@dataclass
class Result:
    name: str
    verdict: str
    reason: str = ""
    seconds: float = 0
    # Why the check, or each of some parts, did not run.
    skips: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return f"{self.verdict:<8}{self.seconds:5.0f} s  {self.name}{self.reason and f': {self.reason}'}"


def run_check(check: Check, skein: Path, arguments: list[str]) -> Result:
    if missing := [need.name for need in check.needs if not need.is_met()]:
        reason = f"needs {', '.join(missing)}"
        if os.environ.get("CI") == "true":
            return Result(check.name, "failed", reason)
        return Result(check.name, "skipped", reason, skips=[reason])
    started = time.monotonic()
    with tempfile.NamedTemporaryFile("r") as skipped:
        environment = os.environ | {
            "NODE_PATH": str(NODE_MODULES),
            "PATH": search_path(),
            "PYTHONPATH": str(ROOT / "tests/system"),
            "PYTHONDONTWRITEBYTECODE": "1",
            "PYTHONUNBUFFERED": "1",
            "SKEIN": str(skein),
            "SKEIN_SKIPPED": skipped.name,
        }
        try:
            code = _execute([str(check.path), *arguments], environment, None if arguments else check.timeout_seconds)
            reason = f"exit code {code}" if code else ""
        except subprocess.TimeoutExpired:
            code, reason = None, "timed out"
        except OSError as error:
            code, reason = None, str(error)
        skips = skipped.read().splitlines()
    seconds = time.monotonic() - started
    if code == SKIP_EXIT_CODE and skips:
        return Result(check.name, "skipped", skips[-1], seconds, skips)
    return Result(check.name, "passed" if code == 0 else "failed", reason, seconds, skips)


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


def _execute(command: list[str], environment: dict[str, str], seconds: int | None) -> int:
    process = subprocess.Popen(command, cwd=ROOT, env=environment, start_new_session=True)
    try:
        return process.wait(seconds)
    except BaseException as error:
        # The first signal lets the check print its logs and stop its processes.
        for how in (signal.SIGINT if isinstance(error, KeyboardInterrupt) else signal.SIGTERM, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(process.pid, how)
                process.wait(CLEANUP_SECONDS)
        raise
