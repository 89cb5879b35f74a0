"""The command line that the dashboard's checks share."""

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.browser import Browser
from harness.checks import Failure, passed
from harness.sandbox import Sandbox, sandbox


def run_steps(module: dict[str, Any], set_up: Callable[[Sandbox], object]) -> None:
    """Calls each `check_` function of `module` in order, with the result of `set_up` and a browser."""
    steps = {name.removeprefix("check_"): step for name, step in module.items() if name.startswith("check_")}
    parser = argparse.ArgumentParser(description=module["__doc__"], formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--firefox", action="store_true", help="use Firefox instead of Chromium")
    parser.add_argument("--screenshots", type=Path, metavar="DIR", help="save a picture of every page there")
    parser.add_argument("--only", nargs="+", choices=steps, default=steps, metavar="STEP", help="run only these steps")
    arguments = parser.parse_args()
    if arguments.screenshots:
        arguments.screenshots.mkdir(parents=True, exist_ok=True)
    with sandbox(isolated=True) as box:
        if arguments.firefox:
            # Chromium's checks do not install what this imports.
            from harness.firefox import Firefox

            browser: Browser = Firefox(box, arguments.screenshots)
        else:
            browser = Browser(box, arguments.screenshots)
        state = set_up(box)
        for name in arguments.only:
            try:
                steps[name](state, browser)
            except Failure as failure:
                raise Failure(f"{failure}; the page shows {browser.texts('main')}") from failure
            passed(name.replace("_", " "))
