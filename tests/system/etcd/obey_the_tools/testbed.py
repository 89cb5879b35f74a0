"""The servers with their supervisors, and the operator's laptop."""

import itertools
import math
import random
import re
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime

from harness.checks import Fatal, until
from harness.hosts import Process
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox

# As in packaging/skein.service.
STOP_TIMEOUT_SECONDS, RESTART_SECONDS, FINAL_EXIT_CODES = 60, 2, (0, 2, 3)
# Logged when the store is in memory, before the process can acknowledge anything.
LOADED = re.compile(r"^(\S+)Z +INFO \S+ recovered the store", re.MULTILINE)
VALUE_BYTES = 1_000_000
STARTED = time.time()


def report(event: str) -> None:
    print(f"  {time.time() - STARTED:5.1f} s  {event}", flush=True)


@dataclass
class Run:
    """One process of a server. The times are from `time.time`, like those in its log."""

    process: Process
    started: float
    ended: float = math.inf
    log_deleted: float = math.inf

    def loads(self) -> list[float]:
        """A process loads a second store if it rejoins as a new member."""
        return [datetime.fromisoformat(f"{it}+00:00").timestamp() for it in LOADED.findall(self.process.log())]

    def periods_with_log(self) -> list[tuple[float, float]]:
        """When it had a store, and a log in its data directory."""
        ends = (self.log_deleted, self.ended)
        return [(start, min((it for it in ends if it > start), default=start)) for start in self.loads()]


class Server:
    """A node that is started again after a crash, as by its unit, and the record of its processes."""

    def __init__(self, machine: Machine, program: str, has_systemd: bool) -> None:
        self.machine, self.name = machine, machine.name
        self.node = Node(machine, "--workers=1", program=program, supervised=has_systemd)
        # The library of `Disk` does not normalize the default, ./skein-data.
        self.node.flags.append(f"--data-dir={self.node.data_dir}")
        self.runs: list[Run] = []
        self.is_firewalled = False
        # Why the server cannot vote, whatever its process does.
        self.defect = ""
        self._is_enabled, self._lock = False, threading.RLock()

    def start(self, *arguments: object) -> None:
        with self._lock:
            self._is_enabled, started = True, time.time()
            self.runs.append(Run(self.node.start(*arguments).process, started))
            threading.Thread(target=self._supervise, args=[self.runs[-1]], daemon=True).start()

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        with self._lock:
            self._is_enabled, run = False, self.runs[-1]
        run.process.send_signal(how)
        try:
            run.process.wait(STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            raise Fatal(f"{self.name} ignores {how.name}") from None
        run.ended = min(run.ended, time.time())

    def crash(self) -> None:
        run = self.runs[-1]
        run.process.kill()
        run.ended = min(run.ended, time.time())

    def power_off(self) -> None:
        self.machine.disconnect()
        self.stop(signal.SIGKILL)
        if self.node.store:
            self.node.store.clear()

    def has_signalled_readiness(self) -> bool:
        return self.node.store.ready.is_set()

    def _supervise(self, run: Run) -> None:
        code = run.process.wait()
        run.ended = min(run.ended, time.time())
        time.sleep(RESTART_SECONDS)
        with self._lock:
            if self._is_enabled and run is self.runs[-1] and code not in FINAL_EXIT_CODES:
                self.start()


class Testbed:
    """Three servers, each on its own machine. The check itself is the laptop, and runs the build under test."""

    def __init__(self, box: Sandbox, program: str, has_systemd: bool) -> None:
        self.box, self.bridge, self.has_systemd = box, Bridge(box), has_systemd
        # Includes those that have been replaced.
        self.all_servers: list[Server] = []
        self.servers = [self.new_server(program) for _ in range(3)]
        box.cleanup.callback(self._discard)

    def new_server(self, program: str = "skein") -> Server:
        server = Server(Machine(self.bridge, len(self.all_servers) + 1), program, self.has_systemd)
        self.all_servers.append(server)
        return server

    def found(self) -> None:
        """Follows docs/start/init-and-join.md."""
        first, *others = self.servers
        first.start("init")
        command = "token", "create", "--role=server", "--uses=2"
        token = until("init has founded the mesh", lambda: first.node.skein(*command))
        first.node.arguments = ("join",)
        for server in others:
            server.start("join", token.strip())
        Mesh([it.node for it in self.servers]).wait_for_voters()
        self.box.skein("login", first.node.token("admin"))
        until("all servers are SYNCED", lambda: all(map(self.is_synced, self.servers)))

    def fill(self, megabytes: int) -> None:
        def put(number: int) -> None:
            value = random.Random(number).randbytes(VALUE_BYTES // 2).hex()
            command = "put", f"bulk/{number}", "-", "--timeout=30s", "-o", "json"
            until("a value is stored", lambda: self.box.skein(*command, stdin=value))

        with ThreadPoolExecutor(3) as pool:
            list(pool.map(put, range(megabytes)))

    def leader_last(self) -> list[Server]:
        leader = until("there is a leader", lambda: self.box.json("status")["leader"])
        return sorted(self.servers, key=lambda it: it.name == leader)

    def is_synced(self, server: Server) -> bool:
        return any((it["name"], it["state"]) == (server.name, "SYNCED") for it in self.box.json("status")["nodes"])

    def is_voter(self, server: Server) -> bool:
        members = self.box.json("member", "list")["members"]
        return any(it["name"] == server.name and it["role"] != "learner" for it in members)

    def token(self) -> str:
        return self.box.skein("token", "create", "--role=server").strip()

    def remove(self, server: Server) -> bool:
        """An earlier attempt may have removed it without a response."""
        if any(it["name"] == server.name for it in self.box.json("member", "list")["members"]):
            self.box.skein("member", "remove", server.name)
        return True

    def reimage(self, server: Server) -> None:
        """Removes a failed server, and lets its machine join with an empty disk and a new token."""
        server.power_off()
        until(f"{server.name} is removed", lambda: self.remove(server))
        shutil.rmtree(server.node.data_dir, ignore_errors=True)
        server.machine.connect()
        server.start("join", until("there is a token", self.token))

    def _discard(self) -> None:
        """The stores of several failed seeds would fill the disk."""
        for server in filter(lambda it: it.runs, self.all_servers):
            server.stop(signal.SIGKILL)
        for server, name in itertools.product(self.all_servers, ("skein-data", "backups")):
            shutil.rmtree(server.machine.home / name, ignore_errors=True)
