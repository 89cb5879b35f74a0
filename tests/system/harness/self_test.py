#!/usr/bin/env python3
# tier: ci
# summary: The runner reports every failure, timeout and skip, and every script without a tier
"""Runs a copy of the runner on made-up checks."""

import shutil
import sys

from harness.checks import check_equal, confirm
from harness.paths import ROOT, SKEIN
from harness.sandbox import sandbox

DECLARED = "# tier: ci\n# summary: Made up\n"
SCRIPTS = {
    "fails": f"{DECLARED}exit 1",
    "hangs": f"{DECLARED}# timeout: 1s\nexec sleep 600",
    "lacks": f"{DECLARED}# needs: no-such-program\n",
    "orphan": "# part-of: nothing\n",
    "partial": f'{DECLARED}echo "no second build" >>"$SKEIN_SKIPPED"',
    "passes": f'{DECLARED}echo "got $*"',
    "silent": f"{DECLARED}exit 77",
    "skips": f'{DECLARED}echo "no data" >>"$SKEIN_SKIPPED"; exit 77',
    "slow": "# tier: long\n# summary: Made up\nexit 1",
    "stray": "",
    "tool": "# part-of: passes\nexit 1",
}
SKIPS = ["lacks (needs no-such-program)", "part of partial (no second build)", "skips (no data)"]


def main() -> None:
    with sandbox() as box:
        copy = box.home / "tests/system"
        shutil.copytree(ROOT / "tests/system/harness", copy / "harness", ignore=shutil.ignore_patterns("self_test.py"))
        run = [sys.executable, shutil.copy(ROOT / "tests/system/run", copy), "--skein", SKEIN]
        for name, text in SCRIPTS.items():
            box.write(f"tests/{name}", f"#!/bin/sh\n{text}\n").chmod(0o755)

        done = box.attempt(*run, "--tier=ci", env={"SKEIN_SKIPPED": "skips"})
        *_, totals, last = done.stdout.splitlines()
        check_equal("the outcome", (done.returncode, totals), (1, "2 passed, 5 failed, 2 skipped"))
        check_equal("the last line", last, f"skipped: {'; '.join(SKIPS)}")
        check_equal("the recorded skips", (box.home / "skips").read_text().splitlines(), SKIPS)
        for text in ("hangs: timed out", "silent: exit code 77", "stray: it is in no tier", "orphan: no check"):
            confirm(text in done.stdout, f"the results include {text!r}")
        confirm(box.attempt(*run, "--list").returncode == 1, "--list fails for a script without a tier")
        codes = [box.attempt(*run, "lacks", env={"CI": value}).returncode for value in ("", "true")]
        confirm(codes == [0, 1], "a missing program is a failure only in CI")
        confirm("got --list x" in box.run(*run, "passes", "--list", "x"), "a check gets its arguments")


if __name__ == "__main__":
    main()
