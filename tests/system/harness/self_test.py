#!/usr/bin/env python3
# tier: ci
# area: harness
# summary: The runner selects, schedules, stops and resumes checks, and reports every failure, timeout and skip
# needs: git
"""Runs a copy of the runner on made-up checks."""

import shutil
import signal
import subprocess
import sys
from pathlib import Path

from harness.checks import check_equal, confirm, passed, until
from harness.hosts import Host
from harness.paths import ROOT
from harness.sandbox import sandbox

DECLARED = "# tier: ci\n# area: store\n# summary: Made up\n"
SCRIPTS = {
    "fails": f"{DECLARED}echo the cause >&2; exit 1",
    "hangs": f"{DECLARED}# timeout: 1s\nexec sleep 600",
    "lacks": f"{DECLARED}# needs: no-such-program\n",
    "orphan": "# part-of: nothing\n",
    "partial": f'{DECLARED}echo "no second build" >>"$SKEIN_SKIPPED"',
    "passes": f'{DECLARED}echo "got $*"',
    "silent": f"{DECLARED}exit 77",
    "skips": f'{DECLARED}echo "no data" >>"$SKEIN_SKIPPED"; exit 77',
    "slow": "# tier: long\n# area: store\n# summary: Made up\nexit 1",
    "stray": "",
    "tool": "# part-of: passes\nexit 1",
}
SKIPS = ["lacks (needs no-such-program)", "part of partial (no second build)", "skips (no data)"]


class Repository(Host):
    """The runner, a stand-in for the binary, and `scripts`."""

    def __init__(self, box: Host, name: str, scripts: dict[str, str]) -> None:
        super().__init__(name, box.home / name, box.environment)
        self.processes = box.processes
        copy = self.home / "tests/system"
        shutil.copytree(ROOT / "tests/system/harness", copy / "harness", ignore=shutil.ignore_patterns("self_test.py"))
        self.command = [sys.executable, shutil.copy(ROOT / "tests/system/run", copy), "--skein=binary"]
        self.write("binary", "first")
        for script, text in scripts.items():
            self.write(f"tests/{script}", f"#!/bin/sh\n{text}\n").chmod(0o755)

    def runner(self, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
        return self.attempt(*self.command, *arguments, env=variables)

    def events(self, *arguments: str, code: int = 0) -> list[str]:
        """The words that the checks of one run append to the file `events`."""
        events, done = self.write("events", ""), self.runner(*arguments)
        check_equal(f"the exit code after\n{done.stdout}{done.stderr}", done.returncode, code)
        return events.read_text().split()


def check_reports(box: Host) -> None:
    repository = Repository(box, "reports", SCRIPTS)
    for flags in [], ["--jobs=3"], ["--jobs=3", "--resume"]:
        skips = repository.write("skips", "")
        done = repository.runner("--tier=ci", *flags, SKEIN_SKIPPED="skips")
        *_, totals, last = done.stdout.splitlines()
        check_equal("the outcome", (done.returncode, totals), (1, "2 passed, 5 failed, 2 skipped"))
        check_equal("the last line", last, f"skipped: {'; '.join(SKIPS)}")
        check_equal("the recorded skips", skips.read_text().splitlines(), SKIPS)
        for text in ("hangs: timed out", "silent: exit code 77", "stray: it is in no tier", "orphan: no check"):
            confirm(text in done.stdout, f"the results of {flags} include {text!r}")
    confirm(repository.runner("--list").returncode == 1, "--list fails for a script without a tier")
    codes = [repository.runner("lacks", CI=value).returncode for value in ("", "true")]
    confirm(codes == [0, 1], "a missing program is a failure only in CI")
    output = repository.run(*repository.command, "passes", "--list", "x")
    confirm("got --list x" in output, "a check gets its arguments")
    output = repository.runner("--jobs=2", "passes,fails").stdout
    confirm("the cause" in output and "got" not in output, "only the log of a failed check is printed")
    check_equal("the other log", (repository.home / "target/system/logs/passes.log").read_text(), "got \n")


def check_selection(box: Host) -> None:
    areas = {"a": "store", "b": "proxy tls", "c": "tls"}
    scripts = {name: f"{DECLARED.replace('store', it)}echo {name} >>events" for name, it in areas.items()}
    repository = Repository(box, "selection", scripts)
    for line, names in {"--area=tls": "bc", "--area=store,proxy": "ab", "a,c": "ac", "--area=tls c": "c"}.items():
        confirm(repository.events(*line.split()) == list(names), f"`{line}` selects its checks")
    for line in "a,typo", "--area=tls,typo", "--area=xds", "--area=tls a,b", "a,b x", "--resume a x", "--jobs=0":
        confirm(not repository.events(*line.split(), code=2), f"`{line}` is refused")
    for header in DECLARED.replace("store", "typo"), DECLARED.replace("# area: store\n", ""):
        repository.write("tests/a", header)
        confirm("tests/a: its `# area:`" in repository.runner("--list").stderr, "a check needs a known area")


def check_tiers(box: Host) -> None:
    box.write("bin/cargo", "").chmod(0o755)
    long = DECLARED.replace("tier: ci", "tier: long")
    headers = {
        "a": DECLARED,
        "b": long,
        "c": f"{long}# takes: 1m\n",
        "d": f"{long}# takes: 61s\n",
        "e": f"{long}# needs: cargo\n",
        "f": f"{long}# alone: made up\n",
    }
    repository = Repository(box, "tiers", {name: f"{header}echo {name} >>events" for name, header in headers.items()})
    for tiers, names in {"ci": "a", "middle": "bc", "long": "def", "middle,long": "bcdef"}.items():
        confirm(repository.events(f"--tier={tiers}") == list(names), f"`--tier={tiers}` selects its checks")
    confirm(repository.events("--tier=middle,long", "--tier=middle") == ["b", "c"], "the last --tier applies")
    confirm(not repository.events("--tier=middle,typo", code=2), "an unknown tier is refused")


def check_schedule(box: Host) -> None:
    def script(name: str, header: str, partner: str = "") -> str:
        wait = f"until grep -q +{partner} events; do sleep 0.05; done; sleep 0.3"
        return f"{DECLARED}# timeout: 30s\n# {header}\necho +{name} >>events; {wait}; echo -{name} >>events"

    box.write("bin/cargo", "").chmod(0o755)
    scripts = {
        "alone": script("alone", "alone: made up\n# takes: 9m"),
        "build1": script("build1", "needs: cargo", partner="slow"),
        "build2": script("build2", "needs: cargo"),
        "quick": script("quick", "takes: 1s"),
        "slow": script("slow", "takes: 5m", partner="build1"),
    }
    repository = Repository(box, "schedule", scripts)
    for jobs in 5, 2:
        events = repository.events(f"--jobs={jobs}")
        check_equal("the number of events", len(events), 2 * len(scripts))
        moments: list[set[str]] = [set()]
        for event in events:
            moments.append(moments[-1] ^ {event[1:]})
        confirm(2 <= max(map(len, moments)) <= jobs, f"up to {jobs} checks run side by side")
        confirm(not any({"build1", "build2"} <= it for it in moments), "two checks never run cargo at once")
        confirm(all(len(it) == 1 for it in moments if "alone" in it), "a check can have the machine to itself")
    confirm(moments[2] == {"build1", "slow"}, "builds and long checks start first")


def check_interruption(box: Host, how: signal.Signals) -> None:
    # It exits with 0 when it is stopped, and has a child that ignores the signal.
    waits = f"""{DECLARED}echo waits >>events; [ -e go ] && exit
        trap 'sleep 0.3; echo cleaned >>events; exit 0' INT TERM
        sh -c 'trap "" INT TERM; echo $$ >>pids; exec sleep 100' & wait"""
    scripts = {"a": f"{DECLARED}echo a >>events", "b": waits, "c": waits, "d": f"{DECLARED}echo d >>events"}
    repository = Repository(box, how.name, scripts)
    pids, run = repository.write("pids", ""), repository.start("run", *repository.command, "--jobs=2")
    until("two checks wait", lambda: len(pids.read_text().split()) == 2)
    events = repository.write("events", "")
    check_equal("the exit code", run.stop(how), 128 + how)
    check_equal("the events after the signal", events.read_text().split(), ["cleaned"] * 2)
    until("their children have ended", lambda: not any(map(is_running, pids.read_text().split())), 30)
    repository.write("go", "")
    check_equal("the resumed checks", repository.events("--resume"), ["waits", "waits", "d"])
    passed(f"{how.name} stops all checks, and --resume continues")


def is_running(pid: str) -> bool:
    process = Path("/proc", pid)
    return process.exists() and "zombie" not in (process / "status").read_text()


def check_resume(box: Host) -> None:
    scripts = {"a": f"{DECLARED}echo a >>events", "b": f"{DECLARED}echo b >>events; . ./ending"}
    repository = Repository(box, "resume", scripts)

    def resumed_after(ending: str, *arguments: str) -> list[str]:
        repository.write("ending", ending)
        repository.runner(*arguments)
        repository.write("ending", "")
        repository.write("binary", "first")
        return repository.events("--resume")

    confirm(resumed_after("", "b", "x") == ["a", "b"], "a pass with arguments is not kept")
    confirm(resumed_after("") == [], "passes are kept")
    confirm(resumed_after("exit 1", "b") == ["b"], "a failure replaces the pass of only that check")
    confirm(resumed_after('echo why >>"$SKEIN_SKIPPED"; exit 77') == ["b"], "a skip is not kept")
    confirm(resumed_after("echo rebuilt >binary") == ["b"], "a pass is not kept if the binary changed meanwhile")
    repository.write("binary", "other")
    confirm(repository.events("--resume") == ["a", "b"], "another binary starts from the beginning")


def check_record(box: Host) -> None:
    scripts = {
        "a": f'{DECLARED}echo a >>events; echo "no data" >>"$SKEIN_SKIPPED"',
        "b": f"{DECLARED}echo b >>events; . ./ending",
    }
    record = box.home / "record/passes.tsv"
    resume = (f"--passes={record}", "--resume")

    def commit(repository: Repository) -> str:
        repository.run("git", "add", "tests")
        repository.run("git", "-c", "user.name=A", "-c", "user.email=a@example.com", "commit", "--message=Change")
        return repository.run("git", "rev-parse", "HEAD")[:12]

    def commits() -> list[str]:
        return [line.split("\t")[1] for line in record.read_text().splitlines()[1:]]

    first, second = Repository(box, "first", scripts), Repository(box, "second", {})
    for repository in first, second:
        repository.run("git", "init")
        repository.write("ending", "")
    candidate = commit(first)
    first.events(*resume, "a")
    check_equal("the recorded commits", commits(), [candidate])
    second.run("git", "fetch", first.home, "HEAD")
    second.run("git", "checkout", "--force", "FETCH_HEAD")
    second.write("binary", "built elsewhere")
    confirm(second.events(*resume) == ["b"], "another clone resumes the commit with its own binary")
    output = second.runner(*resume).stdout
    confirm(f"a: in an earlier run, at {candidate}, with another binary" in output, "the report names that commit")
    confirm(output.endswith("skipped: part of a (no data)\n"), "it still names the part that was skipped")

    second.write("binary", "edited")
    second.write("ending", "echo >>tests/a")
    second.events(resume[0], "b")
    check_equal("the commits after an edit during a run", commits(), [candidate, f"{candidate}+modified"])
    second.write("ending", "")
    second.write("binary", "edited again")
    confirm(second.events(*resume) == ["a", "b"], "a commit does not stand for modified files")

    fix = commit(second)
    second.write("binary", "fixed")
    confirm(second.events(*resume, "b") == ["b"], "a later commit runs its checks again")
    check_equal("the commits after a fix", commits(), [f"{candidate}+modified", fix])

    other = second.write("notes", "Not a record\n")
    second.events("--passes=notes", code=2)
    confirm(other.read_text() == "Not a record\n", "another kind of file is refused and left alone")


def main() -> None:
    with sandbox() as box:
        check_reports(box)
        check_selection(box)
        check_tiers(box)
        check_schedule(box)
        for how in signal.SIGINT, signal.SIGTERM:
            check_interruption(box, how)
        check_resume(box)
        check_record(box)


if __name__ == "__main__":
    main()
