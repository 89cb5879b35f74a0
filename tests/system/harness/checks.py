"""Assertions, waiting and skips."""

import http.client
import os
import sys
import time
from collections.abc import Callable
from typing import NoReturn, TypeVar

TIMEOUT_SECONDS = 90
SKIP_EXIT_CODE = 77

T = TypeVar("T")


class Failure(Exception):
    """A condition does not hold, at least not yet."""


class Fatal(Exception):
    """A failure that waiting cannot fix, so `until` does not retry it."""


TRANSIENT_ERRORS = (Failure, OSError, http.client.HTTPException)


def check(holds: object, problem: str) -> None:
    if not holds:
        raise Failure(problem)


def check_equal(what: str, found: object, expected: object) -> None:
    check(found == expected, f"{what}: expected {expected!r}, found {found!r}")


def passed(goal: str) -> None:
    print(f"ok: {goal}", flush=True)


def confirm(holds: object, goal: str) -> None:
    """Like `check`, but takes the goal, and prints it."""
    check(holds, f"expected that {goal}")
    passed(goal)


def until(goal: str, condition: Callable[[], T | None], seconds: float = TIMEOUT_SECONDS) -> T:
    """Repeats `condition` until it returns a true value, and returns that."""
    deadline, pause = time.monotonic() + seconds, 0.02
    while True:
        try:
            if result := condition():
                return result
            reason = ""
        except TRANSIENT_ERRORS as error:
            reason = f": {error}"
        check(time.monotonic() < deadline, f"timed out after {seconds:.0f} s waiting until {goal}{reason}")
        time.sleep(pause)
        pause = min(pause * 1.5, 0.25)


def eventually(goal: str, condition: Callable[[], T | None], seconds: float = TIMEOUT_SECONDS) -> T:
    """Like `until`, and prints the goal."""
    result = until(goal, condition, seconds)
    passed(goal)
    return result


def skip_part(what_and_why: str) -> None:
    """Has the runner report that a part of this check did not run."""
    print(f"skipped: {what_and_why}", flush=True)
    with open(os.environ.get("SKEIN_SKIPPED", os.devnull), "a") as file:
        print(what_and_why, file=file)


def skip(why: str) -> NoReturn:
    """Ends this check as skipped."""
    skip_part(why)
    sys.exit(SKIP_EXIT_CODE)
