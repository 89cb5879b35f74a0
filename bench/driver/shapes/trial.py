"""Runs the operations on one node that has a config of one shape and size."""

import dataclasses
import itertools
import pathlib
import time
from collections.abc import Callable

from ..cost.servers import START_SECONDS, Servers
from ..process import wait_for
from ..proxies import Job
from .configs import Document, Shape, text
from .meters import CpuTime, Meter, memory_mib, reset_peak, run_plainly

SMALL, LARGE, UNCHANGED, VALIDATE = OPERATIONS = ("small-change", "large-change", "unchanged", "validate")
# Valgrind slows the node, so heartbeats at the usual rate would weigh too much.
NODE_FLAGS = ["--heartbeat-interval=2s", "--election-timeout=10s"]
# How long an idle node takes to return freed memory.
RELEASE_SECONDS = 6
# The CPU time in a second of an idle node, even under valgrind.
QUIET_MS_MAX = 150


@dataclasses.dataclass
class Cost:
    """The work of an operation, and the peaks of memory. A node's is above that of the empty node."""

    command: float
    command_mib: float
    node: float | None = None
    node_mib: float | None = None


@dataclasses.dataclass
class Result:
    costs: dict[str, Cost]
    # Above that of the empty node, after all operations.
    resident_mib: float


@dataclasses.dataclass
class Plan:
    skein: pathlib.Path
    folder: pathlib.Path
    operations: list[str]
    rounds: int


def measure(plan: Plan, shape: Shape, size: int, meter: Meter) -> Result:
    with Servers(plan.folder, Job()) as servers:
        trial = Trial(servers, plan.skein, meter)
        config, versions, costs = shape.config(size), itertools.count(1), {}
        trial.load(config)
        # An operation on the whole config takes long enough to be measured once.
        if VALIDATE in plan.operations:
            costs[VALIDATE] = trial.validate()
        if UNCHANGED in plan.operations:
            costs[UNCHANGED] = trial.apply(UNCHANGED, lambda: config, 1)
        if SMALL in plan.operations:
            costs[SMALL] = trial.apply(SMALL, lambda: [shape.small(next(versions))], plan.rounds)
        if LARGE in plan.operations and (large := shape.large):
            costs[LARGE] = trial.apply(LARGE, lambda: [large(size, next(versions))], min(plan.rounds, 3))
        time.sleep(RELEASE_SECONDS)
        return Result(costs, memory_mib(trial.process, "VmRSS") - trial.empty_mib)


class Trial:
    def __init__(self, servers: Servers, skein: pathlib.Path, meter: Meter) -> None:
        self.node, self.process = servers.node(skein, meter.wrapper(), NODE_FLAGS)
        self.skein, self.meter, self.path = skein, meter, servers.folder / "config.yaml"
        self.empty_mib = memory_mib(self.process, "VmRSS")
        self.arguments = ["apply", "-f", self.path, "--endpoints", self.node.clients[0], "--timeout", "600s"]

    def load(self, config: list[Document]) -> None:
        self.path.write_text(text(config))
        self.node.ask(*self.arguments, "--wait=600s")
        wait_for("the node has finished loading the config", self._is_quiet, START_SECONDS, 0)
        self.meter.start(self.process)

    def validate(self) -> Cost:
        command = [self.skein, "config", "validate", "-f", self.path]
        run = run_plainly(command)
        return Cost(self.meter.command_work([run], lambda: command, VALIDATE), run.peak_mib)

    def apply(self, name: str, documents: Callable[[], list[Document]], rounds: int) -> Cost:
        """Each round is followed by an idle one. Periodic tasks only ever add work, so the least of each counts."""

        def prepare() -> list[object]:
            self.path.write_text(text(documents()))
            return [self.skein, *self.arguments]

        runs, laps, idle_rates, peak = [], [], [], 0.0
        for _ in range(rounds):
            command, awaited = prepare(), self._applied() + (name != UNCHANGED)
            reset_peak(self.process)
            started = time.monotonic()
            self.meter.lap(self.process, "setup")
            runs.append(run_plainly(command))
            self._wait_until_applied(awaited)
            ended = time.monotonic()
            laps.append((self.meter.lap(self.process, name), ended - started))
            peak = max(peak, memory_mib(self.process, "VmHWM"))
            time.sleep(self.meter.settle_seconds)
            seconds = time.monotonic() - ended
            idle_rates.append(self.meter.lap(self.process, "idle") / seconds)
        # The round is chosen before the subtraction. Valgrind spends seconds on translating code in the first one,
        # and the node does little of its idle work meanwhile.
        work, seconds = min(laps)
        cost = Cost(
            command=self.meter.command_work(runs, prepare, name),
            command_mib=max(run.peak_mib for run in runs),
            node=max(0, work - min(idle_rates) * seconds),
            node_mib=peak - self.empty_mib,
        )
        # The command's own run may still be on its way to the proxy.
        self.node.ask(*self.arguments, "--wait=600s")
        return cost

    def _wait_until_applied(self, count: int) -> None:
        """Reads the log, because `--wait` would add a number of polls that depends on timing."""
        wait_for("the node has applied the change", lambda: self._applied() >= count, START_SECONDS, 0.02)
        time.sleep(self.meter.settle_seconds)

    def _is_quiet(self) -> bool:
        """Saving a large config and reviewing its clusters go on after it is active."""
        clock = CpuTime()
        clock.start(self.process)
        time.sleep(1)
        return clock.lap(self.process, "quiet") < QUIET_MS_MAX

    def _applied(self) -> int:
        self.process.check()
        return pathlib.Path(self.process.log).read_bytes().count(b"config applied")
