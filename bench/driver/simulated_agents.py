"""Three real servers with thousands of agents, which `bench/simulated-agents` simulates."""

import json
import pathlib
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

from .agents import SERVERS, Mesh
from .process import BenchError, Stage, cpu_seconds, resident_mb, wait_for
from .table import OURS, Figure, Section

# The feed, the identity watch, and one for reports and the relay to each server.
CONNECTIONS_PER_AGENT = 2 + SERVERS
AGENTS_PER_PROCESS = 2500
SETTLE_SECONDS = 240
# The handshakes that one process has in flight while the agents connect gradually.
HANDSHAKES_MAX = 8
# How long the servers are observed after all agents have reconnected at once.
STORM_SECONDS = 45


class Simulator:
    """One process of simulated agents, which have joined when the constructor returns."""

    def __init__(self, stage: Stage, command: list[str]) -> None:
        self.popen = stage.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1))
        stage.callback(self.popen.kill)
        self.send("report")
        self.receive()

    def send(self, command: str) -> None:
        print(command, file=self.popen.stdin)

    def receive(self) -> Any:
        if not self.popen.stdout or not (line := self.popen.stdout.readline()):
            raise BenchError("a process of simulated agents has ended")
        return json.loads(line)


class Fleet:
    """All simulated agents."""

    def __init__(self, mesh: Mesh, agents: int) -> None:
        self.mesh, self.agents = mesh, agents
        token = mesh.run("token", "create", "--role", "agent", "--uses", str(agents)).strip()
        program = str(mesh.skein.with_name("simulated-agents"))
        self.simulators = [
            Simulator(mesh.stage, [program, "--token", token, "--first", str(first),
                                   "--count", str(min(AGENTS_PER_PROCESS, agents - first))])
            for first in range(0, agents, AGENTS_PER_PROCESS)]

    def ask(self, command: str) -> list[Any]:
        for simulator in self.simulators:
            simulator.send(command)
        return [simulator.receive() for simulator in self.simulators]

    def connect_gradually(self) -> None:
        self.ask(f"connect {HANDSHAKES_MAX}")
        wait_for("all agents are connected", lambda: self.connected() == 1, seconds=SETTLE_SECONDS, rest=1)
        self.wait_synced()

    def connect_at_once(self) -> None:
        self.ask(f"connect {CONNECTIONS_PER_AGENT * AGENTS_PER_PROCESS}")

    def connected(self) -> float:
        """The share of all connections that is open."""
        return float(sum(report["open"] for report in self.ask("report")) / CONNECTIONS_PER_AGENT / self.agents)

    def wait_synced(self) -> None:
        wait_for("all agents are SYNCED", lambda: self.mesh.synced() == SERVERS + self.agents,
                 seconds=SETTLE_SECONDS, rest=2)

    def change(self, number: int) -> float:
        """The seconds from sending a write until the last agent has received it."""
        before = max(report["revision"] for report in self.ask("report"))
        connection = self.mesh.nodes[0].connect(2379)
        connection.connect()
        sent = time.time()
        self.mesh.change(connection, number)
        connection.close()

        def last_arrival() -> float | None:
            reports = [report for report in self.ask("report") if report["revision"] > before]
            has_arrived = sum(report["agents"] for report in reports) == self.agents
            return max(report["time"] for report in reports) if has_arrived else None
        arrived: float = wait_for("the change reaches all agents", last_arrival, seconds=60, rest=1)
        self.wait_synced()
        return arrived - sent


def measure(skein: pathlib.Path, folder: pathlib.Path, agents: int, changes: int) -> Any:
    """All figures, as a `Section`."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most < 1.8 * agents:
        raise BenchError(f"each server needs {1.8 * agents:.0f} open files; raise `ulimit -Hn`")
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with Stage() as stage:
        mesh = Mesh(stage, skein, folder, 0)
        figures = []
        for figure in _figures(mesh, agents, changes):
            print(f"{figure.name}: {figure.values[OURS]:.3g} {figure.unit}", file=sys.stderr)
            figures.append(figure)
        for node in mesh.nodes:
            node.process.kill()
    return Section(f"{SERVERS} servers and {agents} simulated agents", [], figures)


def _figures(mesh: Mesh, agents: int, changes: int) -> Iterator[Any]:
    servers, started = [node.process for node in mesh.nodes], time.time()
    fleet = Fleet(mesh, agents)
    yield Figure("joining, one agent at a time", "s", {OURS: time.time() - started})

    started = time.time()
    fleet.connect_gradually()
    yield Figure("connecting gradually, until all are SYNCED", "s", {OURS: time.time() - started})
    before = cpu_seconds(servers)
    time.sleep(10)
    yield Figure("CPU of an idle server", "% of a core", {OURS: 100 * (cpu_seconds(servers) - before) / 10 / SERVERS})
    yield Figure("resident memory of the largest server", "MB", {OURS: max(map(resident_mb, servers))})
    times = sorted(fleet.change(number) for number in range(changes))
    yield Figure("write sent to received by all: median", "s", {OURS: times[len(times) // 2]})
    yield Figure(f"the same: slowest of {changes}", "s", {OURS: times[-1]}).reach("≤ 2 s", 2)
    yield from _disturbances(mesh, "so far", started)

    started = time.time()
    fleet.connect_at_once()
    time.sleep(STORM_SECONDS)
    yield Figure(f"connections open {STORM_SECONDS} s after all reconnect", "%", {OURS: 100 * fleet.connected()})
    yield from _disturbances(mesh, "meanwhile", started)


def _disturbances(mesh: Mesh, when: str, since: float) -> Iterator[Any]:
    terms = {event["term"] for node in mesh.nodes for event in node.events("leader elected", since)}
    yield Figure(f"elections {when}", "count", {OURS: len(terms)}).reach("none", 0)
    alarms = sum(len(node.events("peer is down", since)) for node in mesh.nodes)
    yield Figure(f"false alarms {when}", "count", {OURS: alarms}).reach("none", 0)
