"""A mesh of three servers and many agents, made by `skein init` and `skein join`.

Times come from the nodes' own logs, because polling a hundred nodes would take their processor time.
"""

import base64
import dataclasses
import datetime
import http.client
import json
import pathlib
import re
import ssl
import subprocess
import time
from typing import Any

from . import lossy, serf
from .process import BenchError, Process, Stage, resident_mb, wait_for
from .table import OURS, Figure, Section, percentile

SERVERS = 3
LOSS = 0.1
# Long enough for one change to be saved and gossiped before the next.
CHANGE_INTERVAL_SECONDS = 1.0
SETTLE_SECONDS = 15
QUICKSTART = pathlib.Path(__file__).resolve().parents[2] / "config-examples/quickstart.yaml"


@dataclasses.dataclass
class Plan:
    """The size of one run."""
    agents: int
    changes: int
    kills: int
    idle_seconds: float
    loss_seconds: float
    is_idle_only: bool = False


@dataclasses.dataclass
class Node:
    """One process of the mesh."""
    name: str
    ip: str
    data: pathlib.Path
    process: Process

    def events(self, message: str, since: float) -> list[dict[str, Any]]:
        """The fields of its log lines with this message, each with its `time` in Unix seconds."""
        found = []
        for line in pathlib.Path(self.process.log).read_text().splitlines(keepends=True):
            if message in line and line.startswith("{") and line.endswith("\n"):
                event = json.loads(line)
                at = datetime.datetime.fromisoformat(event["timestamp"]).timestamp()
                if at >= since:
                    found.append({**event, **event.get("fields", {}), "time": at})
        return found

    def cell(self) -> int:
        """Its gossip cell."""
        moves = self.events("gossiping in a cell", 0)
        return int(moves[-1]["cell"]) if moves else 0

    def connect(self, port: int) -> http.client.HTTPSConnection:
        """A connection to one of its ports, with its own credentials."""
        credentials = self.data / "credentials"
        context = ssl.create_default_context(cafile=credentials / "ca.pem")
        context.load_cert_chain(credentials / "cert.pem", credentials / "key.pem")
        return http.client.HTTPSConnection(self.ip, port, context=context, timeout=30)

    def datagrams(self) -> tuple[float, float]:
        """The gossip datagrams that it has sent and received."""
        connection = self.connect(9901)
        connection.request("GET", "/metrics")
        lines = connection.getresponse().read().decode().splitlines()
        connection.close()
        sent, received = (
            sum(float(line.split()[-1]) for line in lines if line.startswith(f"skein_gossip_datagrams_{name}_total"))
            for name in ("sent", "received"))
        return sent, received


class Mesh:
    """The running nodes, servers first."""

    def __init__(self, stage: Stage, skein: pathlib.Path, folder: pathlib.Path, agents: int) -> None:
        self.stage, self.skein, self.folder = stage, skein, folder
        self.nodes: list[Node] = []
        founder = self._start("s1", "init")
        log = pathlib.Path(founder.process.log)
        token = wait_for("init prints a token", lambda: re.search(r"skein1_[\w-]+", log.read_text()))[0]
        self._wait_ready(founder)
        for number in range(2, SERVERS + 1):
            self._wait_ready(self._start(f"s{number}", "join", token))
        token = self.run("token", "create", "--role", "agent", "--uses", str(max(agents, 1))).strip()
        for number in range(1, agents + 1):
            self._wait_ready(self._start(f"a{number}", "join", token))
        self.run("apply", "-f", str(QUICKSTART))
        self.wait_synced()

    @property
    def agents(self) -> list[Node]:
        return self.nodes[SERVERS:]

    def run(self, *arguments: str) -> str:
        """Runs a command on the first server, and returns its output."""
        command = [str(self.skein), *arguments, "--data-dir", str(self.nodes[0].data)]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode != 0:
            raise BenchError(f"skein {' '.join(arguments)}: {done.stderr.strip()}")
        return done.stdout

    def synced(self) -> int:
        """The number of nodes that run the latest config."""
        nodes = json.loads(self.run("status", "-o", "json", "--timeout=60s"))["nodes"]
        return sum(node["state"] == "SYNCED" for node in nodes)

    def wait_synced(self) -> None:
        wait_for("all nodes are SYNCED", lambda: self.synced() == len(self.nodes), seconds=120, rest=0.5)

    @staticmethod
    def change(connection: http.client.HTTPSConnection, number: int) -> None:
        """Changes a Cluster through the JSON gateway."""
        cluster = {"kind": "Cluster", "name": "changing", "endpoints": [f"127.0.0.1:{10_000 + number}"]}
        fields = {"key": "/skein/config/default/Cluster/changing", "value": json.dumps(cluster)}
        body = json.dumps({name: base64.b64encode(text.encode()).decode() for name, text in fields.items()})
        connection.request("POST", "/v3/kv/put", body.encode())
        response = connection.getresponse()
        if (text := response.read()) and response.status != 200:
            raise BenchError(f"a config write failed: {text.decode()}")

    def restart_servers(self) -> None:
        """Kills all servers, and starts them again."""
        for node in self.nodes[:SERVERS]:
            node.process.kill()
        for node in self.nodes[:SERVERS]:
            node.process = self.stage.start(node.name, node.process.popen.args, node.process.log)

    def _start(self, name: str, *subcommand: str) -> Node:
        high, low = divmod(len(self.nodes), 250)
        ip, data = f"127.1.{high}.{low + 1}", self.folder / name
        command = [self.skein, *subcommand, "--name", name, "--data-dir", data, "--advertise", ip,
                   "--proxy-ip", ip, "--log-format", "json"]
        self.nodes.append(Node(name, ip, data, self.stage.start(name, command, self.folder / f"{name}.log")))
        return self.nodes[-1]

    @staticmethod
    def _wait_ready(node: Node) -> None:
        def is_ready() -> bool:
            node.process.check()
            connection = http.client.HTTPConnection(node.ip, 9901, timeout=5)
            try:
                connection.request("GET", "/ready")
                return connection.getresponse().status == 200
            except OSError:
                return False
            finally:
                connection.close()
        wait_for(f"{node.name} is ready", is_ready, seconds=60)


def measure(skein: pathlib.Path, folder: pathlib.Path, plan: Plan) -> Any:
    """All figures, as a `Section`."""
    with Stage() as stage:
        mesh = Mesh(stage, skein, folder, plan.agents)
        figures = _idle(mesh, plan)
        if not plan.is_idle_only:
            figures += [*_propagation(mesh, plan), *_loss(mesh, plan), *_detection(mesh, plan)]
        # Stopping one by one would wait for each node's departure to be gossiped.
        for node in mesh.nodes:
            node.process.kill()
        if serf.is_installed():
            pool = serf.start(stage, folder, SERVERS + plan.agents)
            for figure, value in zip(figures, _idle_cost(pool, len(pool), plan), strict=False):
                figure.values[serf.NAME] = value
            for process in pool:
                process.kill()
    figures[0].reach("≤ Serf", 1, of=serf.NAME)
    section = Section(f"{SERVERS} servers and {plan.agents} agents", [serf.NAME], figures)
    section.name_missing({} if serf.is_installed() else {serf.NAME: "apt-get install serf"})
    return section


def _idle(mesh: Mesh, plan: Plan) -> list[Any]:
    processes = [agent.process for agent in mesh.agents]
    cpu, sent = _idle_cost(processes, len(processes), plan)
    resident = max(resident_mb(process) for process in processes)
    return [Figure("CPU of an idle agent", "% of a core", {OURS: cpu}),
            Figure("idle traffic of the whole mesh per agent", "kB/s", {OURS: sent}).reach("≤ 5 kB/s", 5),
            Figure("resident memory of the largest idle agent", "MB", {OURS: resident}).reach("≤ 25 MB", 25)]


def _idle_cost(processes: list[Process], agents: int, plan: Plan) -> tuple[float, float]:
    """The CPU of these processes in percent, and all traffic of this namespace in kB/s, each per agent."""
    def totals() -> tuple[float, float]:
        # Clock ticks are too coarse for an idle process.
        threads = (path for it in processes for path in pathlib.Path(f"/proc/{it.pid}/task").glob("*/schedstat"))
        nanoseconds = sum(int(path.read_text().split()[0]) for path in threads)
        devices = pathlib.Path("/proc/net/dev").read_text().splitlines()
        sent = next(int(line.partition(":")[2].split()[8]) for line in devices if line.strip().startswith("lo:"))
        return nanoseconds / 1e7, sent / 1000

    # Long enough for the gossip about the last join to end, and for idle threads to exit.
    time.sleep(SETTLE_SECONDS)
    before = totals()
    time.sleep(plan.idle_seconds)
    cpu, sent = ((now - then) / plan.idle_seconds / agents for now, then in zip(totals(), before, strict=True))
    return cpu, sent


def _propagation(mesh: Mesh, plan: Plan) -> list[Any]:
    started, writes = time.time(), []
    connection = mesh.nodes[0].connect(2379)
    connection.connect()
    for number in range(plan.changes):
        sent = time.time()
        mesh.change(connection, number)
        writes.append((sent, time.time()))
        time.sleep(CHANGE_INTERVAL_SECONDS)
    connection.close()
    mesh.wait_synced()

    applied = [node.events("config applied", started) for node in mesh.nodes]
    revisions = sorted({int(event["revision"]) for events in applied for event in events})
    if len(revisions) != len(writes):
        raise BenchError(f"the nodes logged {len(revisions)} revisions for {len(writes)} writes")
    from_commit, from_write = [], []
    for revision, (sent, acknowledged) in zip(revisions, writes, strict=True):
        # A node that is behind skips to a later revision.
        times = [next(event["time"] for event in events if int(event["revision"]) >= revision) for events in applied]
        # Both are evidence of the commit, and the acknowledgement may have waited for a processor.
        from_commit.append(1000 * (max(times) - min(acknowledged, *times)))
        from_write.append(1000 * (max(times) - sent))
    figures = [Figure(f"{start} to active on all nodes: p{share}", "ms", {OURS: percentile(samples, share)})
               for start, samples in [("commit", from_commit), ("write sent", from_write)] for share in (50, 99)]
    figures[1].reach("≤ 100 ms", 100)
    return figures


def _loss(mesh: Mesh, plan: Plan) -> list[Any]:
    def datagrams() -> list[float]:
        return [sum(counts) for counts in zip(*(node.datagrams() for node in mesh.nodes), strict=True)]

    started = time.time()
    with lossy.dropping(LOSS):
        before = datagrams()
        time.sleep(plan.loss_seconds)
        sent, received = (after - earlier for after, earlier in zip(datagrams(), before, strict=True))
    alarms = sum(len(node.events("peer is down", started)) for node in mesh.nodes)
    lost = Figure("gossip datagrams lost", "%", {OURS: 100 * (1 - received / sent)})
    name = f"false alarms in {plan.loss_seconds:g} s of loss"
    return [lost.reach("≥ 9 %", 9, at_least=True), Figure(name, "count", {OURS: alarms}).reach("none", 0)]


def _detection(mesh: Mesh, plan: Plan) -> list[Any]:
    def detected(victim: Node, observers: list[Node], since: float) -> float | None:
        times = [[event["time"] for event in node.events("peer is down", since) if event["peer"] == victim.name]
                 for node in observers]
        return float(max(each[0] for each in times)) if all(times) else None

    def kill(victim: Node) -> float:
        mesh.nodes.remove(victim)
        # An agent knows only the servers and its own cell.
        observers = [node for node in mesh.nodes if not victim.cell() or node.cell() in (0, victim.cell())]
        killed = time.time()
        victim.process.kill()
        # Reading the logs any earlier would compete with the nodes.
        time.sleep(5)
        down = wait_for(f"{victim.name} is DOWN everywhere", lambda: detected(victim, observers, killed), rest=1)
        return float(down) - killed

    victims = [*mesh.agents[:plan.kills - 1], mesh.nodes[SERVERS - 1]]
    slowest = max(kill(victim) for victim in victims)
    name = f"kill to DOWN on all nodes, the slowest of {len(victims)}"
    return [Figure(name, "s", {OURS: slowest}).reach("≤ 4 s", 4)]
