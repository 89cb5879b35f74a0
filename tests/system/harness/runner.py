"""Runs checks, in turn or side by side."""

import contextlib
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from .checks import SKIP_EXIT_CODE
from .discovery import Check
from .paths import LOGS, NODE_MODULES, ROOT
from .programs import search_path
from .results import Result

CLEANUP_SECONDS = 20
POLL_SECONDS = 0.1


class Job:
    """A running check, in a process group of its own. Without a `log` it uses the runner's input and output."""

    def __init__(self, check: Check, skein: Path, arguments: list[str], log: Path | None) -> None:
        self.check, self.log = check, log
        self._started = time.monotonic()
        self._deadline = float("inf") if arguments else self._started + check.timeout_seconds
        self._stop_reason = ""
        self._skipped = tempfile.NamedTemporaryFile("r")
        environment = os.environ | {
            "NODE_PATH": str(NODE_MODULES),
            "PATH": search_path(),
            "PYTHONPATH": str(ROOT / "tests/system"),
            "PYTHONDONTWRITEBYTECODE": "1",
            "PYTHONUNBUFFERED": "1",
            "SKEIN": str(skein),
            "SKEIN_SKIPPED": self._skipped.name,
        }
        with log.open("w") if log else contextlib.nullcontext() as output:
            self._process = subprocess.Popen(
                [check.path, *arguments],
                cwd=ROOT,
                env=environment,
                stdin=subprocess.DEVNULL if log else None,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def stop(self, how: int, reason: str) -> None:
        """Lets the check print its logs and stop its processes. `poll` kills it if that takes too long."""
        if not self._stop_reason:
            self._stop_reason, self._deadline = reason, time.monotonic() + CLEANUP_SECONDS
            self._signal(how)

    def poll(self) -> Result | None:
        """Enforces the timeout, and returns the result when the check has ended."""
        pid, status, usage = os.wait4(self._process.pid, os.WNOHANG)
        is_overdue = time.monotonic() > self._deadline
        if self._stop_reason and (pid or is_overdue):
            self._signal(signal.SIGKILL)
        if not pid:
            if is_overdue:
                self.stop(signal.SIGTERM, "timed out")
            return None
        code = self._process.returncode = os.waitstatus_to_exitcode(status)
        with self._skipped:
            skips = self._skipped.read().splitlines()
        if self._stop_reason:
            verdict, reason = "failed", self._stop_reason
        elif code == SKIP_EXIT_CODE and skips:
            verdict, reason = "skipped", skips[-1]
        else:
            verdict, reason = ("failed", f"exit code {code}") if code else ("passed", "")
        seconds = time.monotonic() - self._started
        return Result(self.check.name, verdict, reason, seconds, usage.ru_utime + usage.ru_stime, skips)

    def _signal(self, how: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, how)


class Runner:
    """Runs up to `jobs` checks at once, and calls `on_result` as each ends."""

    def __init__(self, skein: Path, arguments: list[str], jobs: int, on_result: Callable[[Result], None]) -> None:
        self._skein, self._arguments, self._jobs, self._on_result = skein, arguments, jobs, on_result
        self._running: list[Job] = []
        self._interruption = 0

    def run(self, checks: list[Check]) -> int:
        """Returns the signal that interrupted the run, or 0. An interrupted check has no result."""
        # An exception from a handler could lose a check that is starting, or cut the cleanup short.
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, self._note_signal)
        LOGS.mkdir(parents=True, exist_ok=True)
        waiting = sorted(checks, key=_start_order) if self._jobs > 1 else list(checks)
        try:
            while (waiting or self._running) and not self._interruption:
                if check := next(filter(self._may_start, waiting), None):
                    waiting.remove(check)
                    self._start(check)
                else:
                    time.sleep(POLL_SECONDS)
                    self._collect()
        finally:
            self._stop_all()
        return self._interruption

    def _note_signal(self, number: int, _frame: object) -> None:
        self._interruption = self._interruption or number

    def _may_start(self, check: Check) -> bool:
        return len(self._running) < self._jobs and not any(_conflict(check, it.check) for it in self._running)

    def _start(self, check: Check) -> None:
        log = LOGS / f"{check.name}.log" if self._jobs > 1 else None
        print("" if log else "\n", f"== {check.name} ({time.strftime('%H:%M:%S', time.gmtime())})", sep="", flush=True)
        if missing := [need.name for need in check.needs if not need.is_met()]:
            reason = f"needs {', '.join(missing)}"
            verdict, skips = ("failed", []) if os.environ.get("CI") == "true" else ("skipped", [reason])
            self._on_result(Result(check.name, verdict, reason, skips=skips))
            return
        try:
            self._running.append(Job(check, self._skein, self._arguments, log))
        except OSError as error:
            self._on_result(Result(check.name, "failed", str(error)))

    def _collect(self) -> None:
        for job in list(self._running):
            if result := job.poll():
                self._running.remove(job)
                if job.log and result.verdict == "failed":
                    print(f"--- {job.log}", job.log.read_text(errors="replace"), sep="\n")
                self._on_result(result)

    def _stop_all(self) -> None:
        for job in self._running:
            job.stop(signal.SIGINT if self._interruption == signal.SIGINT else signal.SIGTERM, "interrupted")
        while self._running:
            time.sleep(POLL_SECONDS)
            self._running = [job for job in self._running if not job.poll()]


def _conflict(one: Check, other: Check) -> bool:
    return one.runs_alone or other.runs_alone or (one.runs_cargo and other.runs_cargo)


def _start_order(check: Check) -> tuple[bool, bool, int]:
    """Longest first. The checks that run cargo form one long chain, and those that run alone wait for the end."""
    return check.runs_alone, not check.runs_cargo, -check.usual_seconds
