"""Put latency on three nodes, alone and beside many probed clusters.

SKEIN_PROBED_CLUSTERS sets another number of clusters than 10,000.
"""

import contextlib
import dataclasses
import os
import pathlib
import selectors
import socket
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Protocol

from . import members
from .process import BenchError
from .table import OURS, Figure, Section

CLUSTERS = 10_000
PERIOD_SECONDS = 5
# Clusters in one `skein apply`.
BATCH = 1_000
# The probes are spread over this many ports, so that no address pair runs out of source ports.
LISTENERS = 200
SETTLE_SECONDS = 120


class Run(Protocol):
    """What this row uses of a run."""

    seconds: float
    tools: object

    def folder(self, name: str) -> pathlib.Path: ...
    def stage(self) -> contextlib.ExitStack: ...
    def say(self, words: str) -> None: ...


class Mesh(Protocol):
    """What this row uses of a running mesh."""

    clients: list[str]
    admins: list[str]

    def leader(self) -> int: ...
    def apply(self, text: str) -> None: ...
    def load(self, *arguments: object, endpoints: list[str]) -> Mapping[str, float]: ...
    def resident_mb(self) -> float: ...


@dataclasses.dataclass(frozen=True)
class Puts:
    """The latency of one client's puts, in milliseconds."""

    p50: float
    p99: float


def measure(run: Run) -> Section:
    """Measures one client's puts before the clusters exist, and once all are being probed."""
    count = int(os.environ.get("SKEIN_PROBED_CLUSTERS", CLUSTERS))
    start_mesh: Callable[[object, object, pathlib.Path], Mesh] = members.Skein
    with _listeners() as ports, run.stage() as stage:
        mesh = start_mesh(stage, run.tools, run.folder("probes"))
        # Long enough to include every phase of the probes' period.
        seconds = max(run.seconds, PERIOD_SECONDS) * 2
        run.say("probes: puts alone")
        alone = _puts(mesh, seconds)
        term = max(_metric(mesh, "skein_raft_term"))
        run.say(f"probes: puts beside {count:,} clusters")
        for first in range(0, count, BATCH):
            mesh.apply(_clusters(range(first, min(first + BATCH, count)), ports))
        _wait_for_verdicts(mesh, count)
        beside = _puts(mesh, seconds)
        elections = max(_metric(mesh, "skein_raft_term")) - term
        # Each endpoint became healthy once; anything more means that the listeners fell behind.
        if max(_metric(mesh, "skein_probe_transitions_total")) != count:
            raise BenchError("some probes failed, so this was no steady state")
        resident = mesh.resident_mb()
    figures = [
        _figure("alone: p50", "ms", alone.p50),
        _figure("alone: p99", "ms", alone.p99),
        _figure("beside the probes: p50", "ms", beside.p50, ("≤ 2 × alone", 2 * alone.p50)),
        _figure("beside the probes: p99", "ms", beside.p99),
        _figure("elections", "count", elections, ("none", 0)),
        _figure("resident, the largest node", "MB", resident),
    ]
    title = f"puts of 1 client beside {count:,} clusters probed every {PERIOD_SECONDS} s, 3 nodes"
    return Section(title, [], figures)


def _figure(name: str, unit: str, value: float, goal: tuple[str, float] | None = None) -> Figure:
    figure = Figure(name, unit, {OURS: value})
    if goal:
        at_most: Callable[[str, float], object] = figure.reach
        at_most(*goal)
    return figure


def _puts(mesh: Mesh, seconds: float) -> Puts:
    leader = mesh.clients[mesh.leader()]
    load = ("store", "--op", "put", "--connections", 1, "--clients", 1, "--seconds", seconds)
    found = mesh.load(*load, endpoints=[leader])
    if found["failed"]:
        raise BenchError(f"{found['failed']} puts failed")
    return Puts(found["p50_ms"], found["p99_ms"])


def _clusters(numbers: range, ports: Sequence[int]) -> str:
    return "".join(
        f"---\nkind: Cluster\nname: c{number}\n"
        f'endpoints: ["127.0.0.1:{ports[number % len(ports)]}"]\n'
        f"probe: {{tcp: true, every: {PERIOD_SECONDS}s}}\n"
        for number in numbers
    )


def _metric(mesh: Mesh, name: str) -> list[float]:
    """Returns each node's value of a metric without labels."""
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    values = []
    for admin in mesh.admins:
        with direct.open(f"http://{admin}/metrics", timeout=30) as response:
            page: str = response.read().decode()
        _, found, rest = page.partition(f"\n{name} ")
        if not found:
            raise BenchError(f"{admin} has no metric {name}")
        values.append(float(rest.partition("\n")[0]))
    return values


def _wait_for_verdicts(mesh: Mesh, count: int) -> None:
    """Waits until each node has the reports of all its peers."""
    deadline = time.monotonic() + SETTLE_SECONDS
    expected = count * (len(mesh.admins) - 1)
    while min(_metric(mesh, "skein_gossip_reports_decoded_total")) < expected:
        if time.monotonic() > deadline:
            raise BenchError(f"the verdicts did not converge within {SETTLE_SECONDS} s")
        time.sleep(1)


@contextlib.contextmanager
def _listeners() -> Iterator[list[int]]:
    """Accepts and closes connections on loopback, and yields the ports."""
    stop = threading.Event()
    with contextlib.ExitStack() as sockets, selectors.DefaultSelector() as selector:
        ports = []
        for _ in range(LISTENERS):
            listener = sockets.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024))
            listener.setblocking(False)
            selector.register(listener, selectors.EVENT_READ, listener)
            ports.append(listener.getsockname()[1])
        thread = threading.Thread(target=_accept, args=(selector, stop))
        thread.start()
        try:
            yield ports
        finally:
            stop.set()
            thread.join()


def _accept(selector: selectors.BaseSelector, stop: threading.Event) -> None:
    # In batches: a wake-up for each probe would take the cores from the nodes that are measured.
    while not stop.wait(0.1):
        for key, _ in selector.select(0):
            with contextlib.suppress(BlockingIOError, ConnectionError):
                while True:
                    key.data.accept()[0].close()
