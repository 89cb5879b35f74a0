"""Three real servers with thousands of agents, which `bench/simulated-agents` simulates."""

import contextlib
import http.client
import json
import os
import pathlib
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from .agents import SERVERS, Mesh
from .process import BenchError, Stage, cpu_seconds, resident_mb, wait_for
from .table import OURS, Figure, Section

# The feed, the identity watch, and an attachment for reports and the relay to each server.
STREAMS_PER_AGENT = 2 + SERVERS
AGENTS_PER_PROCESS = 2500
SETTLE_SECONDS = 240
# The agents of one process that wait for their feed while they connect gradually.
STARTS_MAX = 8
IDLE_SECONDS = 5
STALL_SECONDS = 10
RECONNECT_SECONDS = 120
FEED_SECONDS = 60


class Writer:
    """Writes through every server, and records the failures and Raft's terms."""

    def __init__(self, mesh: Mesh) -> None:
        self.connections = [node.connect(2379) for node in mesh.nodes]
        self.failures, self.term = 0, 0
        wait_for("all servers take writes", self.write, seconds=60)
        self.failures, self.first_term = 0, self.term

    def write(self) -> bool:
        before = self.failures
        for connection in self.connections:
            try:
                connection.request("POST", "/v3/kv/put", b'{"key": "YmVuY2g=", "value": "MQ=="}')
                self.term = max(self.term, int(json.load(connection.getresponse())["header"]["raft_term"]))
            except (OSError, http.client.HTTPException, KeyError, ValueError):
                self.failures += 1
                connection.close()
        return self.failures == before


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
        program = os.environ.get("SKEIN_SIMULATED_AGENTS") or str(mesh.skein.with_name("simulated-agents"))
        self.simulators = [
            Simulator(mesh.stage, [program, "--token", token, "--first", str(first),
                                   "--count", str(min(AGENTS_PER_PROCESS, agents - first))])
            for first in range(0, agents, AGENTS_PER_PROCESS)]

    def ask(self, command: str) -> list[Any]:
        for simulator in self.simulators:
            simulator.send(command)
        return [simulator.receive() for simulator in self.simulators]

    def total(self, field: str) -> int:
        return sum(int(report[field]) for report in self.ask("report"))

    def connected(self) -> float:
        """The share of all streams that is open."""
        return self.total("open") / STREAMS_PER_AGENT / self.agents

    def settle(self) -> None:
        wait_for("all agents are connected", lambda: self.connected() == 1, seconds=SETTLE_SECONDS, rest=0.25)
        self.wait_synced()

    def wait_synced(self) -> None:
        def is_synced() -> bool:
            for node in self.mesh.nodes:
                node.process.check()
            try:
                return self.mesh.synced() == SERVERS + self.agents
            except BenchError as error:
                # The servers may still be recovering from a stall or a restart.
                print(error, file=sys.stderr)
                return False
        wait_for("all agents are SYNCED", is_synced, seconds=SETTLE_SECONDS, rest=2)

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
        arrived: float = wait_for("the change reaches all agents", last_arrival, seconds=60, rest=0.25)
        self.wait_synced()
        return arrived - sent


def measure(skein: pathlib.Path, folder: pathlib.Path, agents: int, changes: int) -> Any:
    """All figures, as a `Section`."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = max(agents, SERVERS * min(agents, AGENTS_PER_PROCESS)) + 3000
    if most < needed:
        raise BenchError(f"a process needs {needed} open files; raise `ulimit -Hn`")
    # Only for this network namespace. The default range suffices, but `connect` slows down once half is taken.
    with contextlib.suppress(OSError):
        pathlib.Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("11000 65535")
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
    fleet.ask(f"connect {STARTS_MAX}")
    fleet.settle()
    yield Figure("connecting gradually, until all are SYNCED", "s", {OURS: time.time() - started})
    before = cpu_seconds(servers)
    time.sleep(IDLE_SECONDS)
    idle = (cpu_seconds(servers) - before) / IDLE_SECONDS / SERVERS
    yield Figure("CPU of an idle server", "% of a core", {OURS: 100 * idle})
    yield Figure("resident memory of the largest server", "MB", {OURS: max(map(resident_mb, servers))})
    times = sorted(fleet.change(number) for number in range(changes))
    yield Figure("write sent to received by all: median", "s", {OURS: times[len(times) // 2]})
    yield Figure(f"the same: slowest of {changes}", "s", {OURS: times[-1]}).reach("≤ 2 s", 2)
    terms = {event["term"] for node in mesh.nodes for event in node.events("leader elected", started)}
    yield _none("elections so far", len(terms))
    yield _none("false alarms so far", _alarms(mesh, started))
    yield _none(f"new connections when the servers stall for {STALL_SECONDS} s", _stall(fleet))
    yield from _reconnect(fleet, "all agents lose their connections", lambda: fleet.ask(f"connect {agents}"))
    yield from _reconnect(fleet, "all servers restart", mesh.restart_servers)


def _stall(fleet: Fleet) -> int:
    """The dials from the start of a stall until all streams are back."""
    before = fleet.total("dials")
    with contextlib.ExitStack() as stalled:
        for node in fleet.mesh.nodes:
            node.process.popen.send_signal(signal.SIGSTOP)
            stalled.callback(node.process.popen.send_signal, signal.SIGCONT)
        time.sleep(STALL_SECONDS)
    fleet.settle()
    return fleet.total("dials") - before


def _reconnect(fleet: Fleet, event: str, cause: Callable[[], object]) -> Iterator[Any]:
    writer, first = Writer(fleet.mesh), fleet.mesh.nodes[0].process
    started, dials = time.time(), fleet.total("dials") + SERVERS * fleet.agents
    cause()
    if fleet.mesh.nodes[0].process is not first:
        # Restarted servers need one election before they can take writes.
        writer = Writer(fleet.mesh)
    # The last time at which under 99 % had their feed. The old feeds may not have ended at first.
    lacked_feeds = time.time()
    while time.time() - started < SETTLE_SECONDS and (fleet.total("dials") < dials or fleet.connected() < 1):
        if fleet.total("feeds") < 0.99 * fleet.agents:
            lacked_feeds = time.time()
        writer.write()
        time.sleep(0.2)
    writer.write()
    fed = Figure(f"{event}: until 99 % have their config feed", "s", {OURS: lacked_feeds - started})
    yield fed.reach(f"≤ {FEED_SECONDS} s", FEED_SECONDS)
    took = Figure(f"{event}: until all streams are back", "s", {OURS: time.time() - started})
    yield took.reach(f"≤ {RECONNECT_SECONDS} s", RECONNECT_SECONDS)
    yield _none("the same: elections", writer.term - writer.first_term)
    yield _none("the same: failed writes", writer.failures)
    yield _none("the same: false alarms", _alarms(fleet.mesh, started))
    fleet.wait_synced()


def _alarms(mesh: Mesh, since: float) -> int:
    return sum(len(node.events("peer is down", since)) for node in mesh.nodes)


def _none(name: str, count: int) -> Any:
    return Figure(name, "count", {OURS: count}).reach("none", 0)
