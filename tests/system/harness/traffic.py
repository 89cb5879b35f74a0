"""Steady traffic in the background."""

import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from .checks import TRANSIENT_ERRORS, check, passed, until


class Outcome(NamedTuple):
    """One request. The times are from `time.monotonic`, and `error` is empty after a success."""

    started: float
    ended: float
    result: Any
    error: str


class Traffic:
    """Calls `send` over and over from its creation. A call fails by raising Failure or a network error."""

    def __init__(self, name: str, send: Callable[[], object], pause_seconds: float = 0.02) -> None:
        self.name = name
        self.outcomes: list[Outcome] = []
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, args=[send, pause_seconds], daemon=True)
        self._thread.start()

    def successes(self, since: int = 0) -> list[Outcome]:
        """`since` is an earlier length of `outcomes`."""
        return [it for it in self.outcomes[since:] if not it.error]

    def errors(self, since: int = 0) -> list[str]:
        return [it.error for it in self.outcomes[since:] if it.error]

    def wait_for_successes(self, count: int) -> None:
        since = len(self.outcomes)
        until(f"{count} more {self.name} succeed", lambda: len(self.successes(since)) >= count)

    def stop(self) -> None:
        check(self._thread.is_alive() or self._stopped.is_set(), f"the {self.name} stopped early")
        self._stopped.set()
        self._thread.join()

    def finish(self) -> None:
        """Stops, and checks that there were requests and that none failed."""
        self.stop()
        errors = self.errors()
        check(not errors, f"{len(errors)} of {len(self.outcomes)} {self.name} failed: {errors[:3]}")
        check(self.outcomes, f"there were no {self.name}")
        passed(f"all {len(self.outcomes)} {self.name} succeeded")

    def _run(self, send: Callable[[], object], pause_seconds: float) -> None:
        while not self._stopped.wait(pause_seconds):
            started, result, problem = time.monotonic(), None, ""
            try:
                result = send()
            except TRANSIENT_ERRORS as error:
                problem = repr(error)
            self.outcomes.append(Outcome(started, time.monotonic(), result, problem))
