"""The record of the checks that have passed, from which a run resumes."""

import fcntl
import functools
import hashlib
import os
import subprocess
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from .paths import ROOT
from .results import Result

HEADER = "check\tcommit\tbinary\tseconds\tCPU seconds\tskipped parts"
# Follows the commit if tracked files differed from it.
MODIFIED = "+modified"
NO_COMMIT = "unknown"
DIGITS = 12


@dataclass(frozen=True)
class Build:
    """What a check tests: the commit that is checked out, and the beginning of the binary's SHA-256."""

    commit: str
    binary: str

    @staticmethod
    def identify(skein: Path) -> "Build":
        return Build(_commit(), _digest(skein, skein.stat().st_ctime_ns))

    def is_equivalent_to(self, other: "Build") -> bool:
        """Two machines build different binaries from one commit."""
        is_committed = self.commit != NO_COMMIT and not self.commit.endswith(MODIFIED)
        return self.binary == other.binary or (is_committed and self.commit == other.commit)


@dataclass(frozen=True)
class Pass:
    build: Build
    result: Result

    @staticmethod
    def parse(line: str) -> "Pass":
        name, commit, binary, seconds, cpu_seconds, *skips = line.split("\t")
        return Pass(Build(commit, binary), Result(name, "passed", "", float(seconds), float(cpu_seconds), skips))

    def __str__(self) -> str:
        times = f"{self.result.seconds:.0f}", f"{self.result.cpu_seconds:.0f}"
        return "\t".join([self.result.name, self.build.commit, self.build.binary, *times, *self.result.skips])


class Passes:
    """A file with a line for the latest pass of each check. Several runs can update it at the same time."""

    def __init__(self, path: Path, skein: Path) -> None:
        self._path, self._skein, self._build = path.resolve(), skein, Build.identify(skein)
        self._earlier = self._read()
        self._path.parent.mkdir(parents=True, exist_ok=True)

    def find(self, name: str) -> Result | None:
        """The check's pass from before this run, if it applies to this build."""
        found = self._earlier.get(name)
        if not found or not found.build.is_equivalent_to(self._build):
            return None
        binary = "" if found.build.binary == self._build.binary else ", with another binary"
        return replace(found.result, reason=f"in an earlier run, at {found.build.commit}{binary}")

    def forget(self, names: Iterable[str]) -> None:
        """Keeps the passes of other builds, which stay on record until their checks have a new result."""
        self._update(lambda passes: [passes.pop(name, None) for name in names if self.find(name)])

    def note(self, result: Result) -> None:
        # A build may have replaced the binary during the run, and the files may have been edited.
        build = Build.identify(self._skein) if self._skein.exists() else None
        if result.verdict != "passed" or not build or build.binary != self._build.binary:
            self._update(lambda passes: passes.pop(result.name, None))
            return
        if build != self._build:
            build = replace(build, commit=self._build.commit.removesuffix(MODIFIED) + MODIFIED)
        self._update(lambda passes: passes.update({result.name: Pass(build, result)}))

    def _read(self) -> dict[str, Pass]:
        header, *lines = (self._path.read_text().splitlines() if self._path.exists() else []) or [HEADER]
        if header != HEADER:
            raise ValueError("its first line is not the header of such a record")
        return {found.result.name: found for found in map(Pass.parse, filter(None, lines))}

    def _update(self, change: Callable[[dict[str, Pass]], object]) -> None:
        """Replaces the file in one step, so that it survives a machine that stops during a run."""
        directory = os.open(self._path.parent, os.O_RDONLY)
        try:
            fcntl.flock(directory, fcntl.LOCK_EX)
            passes, draft = self._read(), Path(f"{self._path}.draft")
            change(passes)
            with draft.open("w") as file:
                print(HEADER, *(passes[name] for name in sorted(passes)), sep="\n", file=file, flush=True)
                os.fsync(file.fileno())
            draft.replace(self._path)
        finally:
            os.close(directory)


def _commit() -> str:
    def git(*arguments: str) -> str:
        command = ["git", "--no-optional-locks", *arguments]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout

    try:
        return git("rev-parse", "HEAD")[:DIGITS] + (MODIFIED if git("status", "--porcelain", "-uno") else "")
    except (OSError, subprocess.CalledProcessError):
        return NO_COMMIT


@functools.cache
def _digest(path: Path, _changed_at: int) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()[:DIGITS]
