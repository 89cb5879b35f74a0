"""The two ways to count work, CPU time and instructions, and the memory of a process."""

import abc
import dataclasses
import os
import pathlib
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence

from ..cost.instructions import monitor, start_counting, total
from ..process import BenchError, Process

VALGRIND = "valgrind -q --tool=callgrind --fair-sched=yes".split()


@dataclasses.dataclass
class Usage:
    """What a command used."""

    cpu_ms: float
    peak_mib: float


class Meter(abc.ABC):
    """Counts the work of all threads of a process."""

    # How long a node gets for what follows a change, such as saving it.
    settle_seconds: float

    @abc.abstractmethod
    def wrapper(self) -> list[str]:
        """What a node's command line starts with."""

    @abc.abstractmethod
    def start(self, node: Process) -> None:
        """Starts counting."""

    @abc.abstractmethod
    def lap(self, node: Process, name: str) -> float:
        """The node's work since the previous lap."""

    @abc.abstractmethod
    def command_work(self, runs: list[Usage], command: Callable[[], Sequence[object]], name: str) -> float:
        """The work of a command that has had these plain runs. `command` prepares one more."""


class CpuTime(Meter):
    """In milliseconds."""

    settle_seconds = 0.1

    def __init__(self) -> None:
        self.last = 0.0

    def wrapper(self) -> list[str]:
        return []

    def start(self, node: Process) -> None:
        self.lap(node, "start")

    def lap(self, node: Process, name: str) -> float:
        # The id that clock_getcpuclockid returns. Unlike /proc, it has nanoseconds and includes ended threads.
        before, self.last = self.last, time.clock_gettime(~node.pid << 3 | 2) * 1000
        return self.last - before

    def command_work(self, runs: list[Usage], command: Callable[[], Sequence[object]], name: str) -> float:
        return statistics.median(run.cpu_ms for run in runs)


class Callgrind(Meter):
    """In millions of instructions."""

    settle_seconds = 0.5

    def __init__(self, parent: pathlib.Path, profiles: pathlib.Path | None, prefix: str) -> None:
        self.folder = pathlib.Path(tempfile.mkdtemp(dir=parent))
        self.profiles, self.prefix = profiles, prefix

    def wrapper(self) -> list[str]:
        return [*self._valgrind("node"), "--instr-atstart=no"]

    def start(self, node: Process) -> None:
        start_counting(node)

    def lap(self, node: Process, name: str) -> float:
        monitor(node, "dump")
        return self._collect("node.*", f"{name}-node")

    def command_work(self, runs: list[Usage], command: Callable[[], Sequence[object]], name: str) -> float:
        # A run of its own, because valgrind takes seconds to start, in which the node's idle work would add up.
        run_plainly([*self._valgrind("command"), *command()])
        return self._collect("command", f"{name}-command")

    def _valgrind(self, output: str) -> list[str]:
        return [*VALGRIND, f"--callgrind-out-file={self.folder / output}"]

    def _collect(self, pattern: str, name: str) -> float:
        profile = next(self.folder.glob(pattern), None)
        if profile is None:
            raise BenchError(f"callgrind wrote no profile for {name}")
        count = total(profile)
        if self.profiles:
            shutil.copyfile(profile, self.profiles / f"{self.prefix}-{name}.callgrind")
        profile.unlink()
        return count / 1e6


def run_plainly(command: Sequence[object]) -> Usage:
    """Linux starts a child's peak at this process's own, so no peak is below that."""
    with tempfile.TemporaryFile() as output:
        child = subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        _, status, usage = os.wait4(child.pid, 0)
        child.returncode = os.waitstatus_to_exitcode(status)
        if child.returncode != 0:
            output.seek(0)
            end = output.read()[-1500:].decode(errors="replace")
            raise BenchError(f"{' '.join(map(str, command))} exited with {child.returncode}:\n{end}")
    return Usage((usage.ru_utime + usage.ru_stime) * 1000, usage.ru_maxrss / 1024)


def memory_mib(node: Process, field: str) -> float:
    """`VmRSS` is the resident memory, and `VmHWM` its peak."""
    lines = pathlib.Path(f"/proc/{node.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:")) / 1024


def reset_peak(node: Process) -> None:
    pathlib.Path(f"/proc/{node.pid}/clear_refs").write_text("5")
