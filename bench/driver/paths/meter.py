"""The CPU time that an operation costs some processes, and a client for the rows that need no load generator."""

import http.client
import json
import statistics
import time
from collections.abc import Callable, Mapping

from .. import members
from ..process import BenchError, Process, wait_for
from ..run import Run

# Does some operations, and returns how many.
Work = Callable[[], int]
# A node that uses more of a core is still applying its config.
IDLE_SHARE_MAX = 0.15


class Meter:
    """Counts all threads of the processes, less what they use while idle."""

    def __init__(self, run: Run, *processes: Process, idle_seconds: float = 0.5) -> None:
        self.rounds, self.processes, self.idle_share = run.rounds, processes, 0.0

        def share() -> float:
            started = time.monotonic()
            return self.seconds(lambda: time.sleep(idle_seconds)) / (time.monotonic() - started)
        wait_for("the node is idle", lambda: share() < IDLE_SHARE_MAX, 120, 0)
        self.idle_share = share()

    def seconds(self, work: Callable[[], object]) -> float:
        started, before = time.monotonic(), self._used()
        work()
        return self._used() - before - self.idle_share * (time.monotonic() - started)

    def round(self, work: Work) -> float:
        """The mean of the operations, in microseconds."""
        counts: list[int] = []
        return 1e6 * self.seconds(lambda: counts.append(work())) / counts[0]

    def micros(self, work: Work) -> float:
        return alternate({"": (self, work)})[""]

    def _used(self) -> float:
        for process in self.processes:
            process.check()
        # Linux's id of a process's CPU clock, as from clock_getcpuclockid(3). The ticks in /proc are too coarse.
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in self.processes)


def alternate(sides: Mapping[str, tuple[Meter, Work]]) -> dict[str, float]:
    """Each side's median round, after one of warm-up. They take turns, so that other load affects them alike."""
    count = 1 + max(meter.rounds for meter, _ in sides.values())
    rounds = [{name: meter.round(work) for name, (meter, work) in sides.items()} for _ in range(count)]
    return {name: statistics.median(it[name] for it in rounds[1:]) for name in sides}


def repeat(count: int, operation: Callable[[], object]) -> Work:
    return lambda: len([operation() for _ in range(count)])


def apply(node: members.Skein, config: str) -> None:
    """Returns once the node serves a config of any size, even on a busy machine."""
    (node.folder / "config.yaml").write_text(config)
    node.ask("apply", "-f", node.folder / "config.yaml", "--wait=3m", "--timeout=3m", "--endpoints", node.clients[0])


def request(
    connection: http.client.HTTPConnection, path: str, body: object = None,
    headers: Mapping[str, str] | None = None, status: int = 200,
) -> tuple[http.client.HTTPMessage, bytes]:
    """A GET, or a POST of JSON. Returns the headers and the body of a response with `status`."""
    method, data = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
    connection.request(method, path, data, headers or {})
    response = connection.getresponse()
    text = response.read()
    if response.status != status:
        raise BenchError(f"{path[:80]}: status {response.status}: {text.decode(errors='replace')}")
    return response.headers, text
