"""The machines of one scenario: the proxy's nodes and the applications, and what can be done to them."""

import json
import signal
import socket
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import configs
import network
from configs import BEHIND_NGINX_PORT, PROXY_PORT, SERVICE_PORT, UPSTREAM_PORT
from harness.addresses import is_refused
from harness.checks import until
from harness.hosts import Process
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.resolver import start_resolver
from harness.sandbox import Sandbox
from scenario import Scenario

APPLICATION = Path(__file__).with_name("application.py")
# The clients have many addresses, so that a hash of the address spreads them.
CLIENT_NETWORK = "10.88.0.128/26"
# That of Docker's records, in seconds.
DNS_TTL = 600
OLD_RELEASE, NEW_RELEASE = "release-1", "release-2"


class Backend:
    """An endpoint's machine. `front` is the process that accepts the proxy's connections."""

    application: Process
    front: Process

    def __init__(self, bridge: Bridge, number: int, scenario: Scenario) -> None:
        self.number, self.scenario, self.machine = number, scenario, Machine(bridge, number)
        self.node = Node(self.machine, "--workers=1") if scenario.upstream == "service" else None
        self.registration: Process | None = None

    def start(self) -> None:
        machine, is_direct = self.machine, self.scenario.server == "python"
        health = 503 if self.scenario.fault == "standby" and self.number == 2 else 200
        arguments = machine.name, UPSTREAM_PORT if is_direct else BEHIND_NGINX_PORT, self.scenario.backlog, health
        self.front = self.application = machine.start("application", sys.executable, "-S", APPLICATION, *arguments)
        self.application.wait_for("listening")
        if not is_direct:
            config = machine.write("nginx.conf", configs.nginx(self.scenario))
            self.front = machine.start("nginx", "nginx", "-e", "stderr", "-p", machine.home, "-c", config)
            until("nginx listens", lambda: not is_refused(machine.address, UPSTREAM_PORT))

    def start_instance(self) -> None:
        """Runs the application from a link to its release, as docs/services/settings.md describes."""
        machine = self.machine
        run = ["skein", "run", "app", f"--port={UPSTREAM_PORT}", f"--working-dir={machine.home / 'current'}", "--"]
        run = run if self.scenario.proxy == "skein" else ["env", f"--chdir={machine.home / 'current'}"]
        command = sys.executable, "-S", APPLICATION, machine.name, UPSTREAM_PORT, self.scenario.backlog, 200
        self.front = self.application = machine.start("application", *run, *command)
        until("the instance listens", lambda: not is_refused(machine.address, UPSTREAM_PORT))

    def install(self, release: str, status: int) -> None:
        """Creates or changes a release, and moves the link to it."""
        home = self.machine.home
        (home / release).mkdir(exist_ok=True)
        self.machine.write("next-status", str(status)).replace(home / release / "status")
        self.machine.run("ln", "-sfn", release, "current")

    def starts(self) -> int:
        return (self.machine.home / "application.log").read_text().splitlines().count("listening")

    def signal_all(self, number: signal.Signals) -> None:
        for process in {self.front, self.application}:
            process.send_signal(number)

    def replace_kernel(self) -> None:
        """A new network namespace knows none of the old connections, and resets them."""
        bridge = self.machine.bridge
        bridge.box.ip(f"link delete to-{self.machine.name}")
        self.machine = Machine(bridge, self.number)
        if self.node:
            self.node.host = self.machine


class Testbed:
    """Starts everything. The clients use `entry`, which is not a prober of the first endpoint if there is a choice."""

    def __init__(self, box: Sandbox, scenario: Scenario) -> None:
        self.box, self.scenario = box, scenario
        self.port = SERVICE_PORT if scenario.upstream == "service" else UPSTREAM_PORT
        bridge = Bridge(box)
        box.ip(f"route add local {CLIENT_NETWORK} dev lo")
        self.backends = [Backend(bridge, number, scenario) for number in range(1, scenario.endpoints + 1)]
        self.victims = self.backends[: scenario.victims]
        self.proxies = [Machine(bridge, 10 + number, f"n{number}") for number in range(1, scenario.nodes + 1)]
        self.entry = self.proxies[-1]
        self._queued: list[socket.socket] = []
        for backend in self.backends if scenario.fault != "deploy" else ():
            backend.start()
        machines = [it.machine for it in self.backends]
        self._names = {configs.host_name(it): it.address for it in machines}
        self.lookups = start_resolver(bridge.gateway, self._names, DNS_TTL) if scenario.fault == "move" else []
        if scenario.proxy == "haproxy":
            config = self.entry.write("haproxy.cfg", configs.haproxy(scenario, machines))
            self.haproxy = self.entry.start("haproxy", "haproxy", "-f", config)
        else:
            self._start_mesh(configs.skein(scenario, machines))
        for backend in self.backends if scenario.fault == "deploy" else ():
            backend.install(OLD_RELEASE, 200)
            backend.start_instance()
        until("the proxy listens", lambda: not is_refused(self.entry.address, PROXY_PORT))

    def inject(self) -> None:
        fault, victim = self.scenario.fault, self.victims[0]
        if fault == "off":
            network.drop(self.box, network.around(it.machine for it in self.victims))
        elif fault in ("hang", "stall"):
            victim.front.send_signal(signal.SIGSTOP)
            for _ in range(self.scenario.backlog + 8 if fault == "stall" else 0):
                self._queued.append(queued := socket.socket())
                queued.setblocking(False)
                queued.connect_ex((victim.machine.address, UPSTREAM_PORT))
        elif fault == "freeze":
            victim.signal_all(signal.SIGSTOP)
        elif fault == "keepalive":
            # A keepalive probe is an out-of-window segment, so this limits the replies to one per connection.
            for it in self.backends:
                it.machine.run("sh", "-c", "echo 1000000 >/proc/sys/net/ipv4/tcp_invalid_ratelimit")
        elif fault in ("restart", "move"):
            for it in self.victims:
                it.front.kill()
                it.application.kill()
        elif fault != "slow":
            nodes = [it for it in self.proxies if it is not self.entry][:2] if fault == "probers" else [self.entry]
            matches = [network.between(node, victim.machine, self.port, self.scenario) for node in nodes]
            network.drop(self.box, sum(matches, []))

    def wipe_victims(self) -> None:
        for victim in self.victims:
            victim.machine.kill_all()
            if victim.registration:
                victim.registration.kill()
            victim.replace_kernel()

    def repair(self) -> None:
        for queued in self._queued:
            queued.close()
        self.victims[0].signal_all(signal.SIGCONT)
        network.drop(self.box, [])
        if self.scenario.fault == "move":
            self._move(self.victims[0])

    def boot_victims(self) -> None:
        for victim in self.victims:
            victim.start()
            self._register(victim)
            if victim.node:
                victim.node.start().wait_until_ready()

    def wake_streams(self) -> None:
        for backend in self.backends:
            backend.application.send_signal(signal.SIGUSR1)

    def arrivals(self) -> Counter[int]:
        """How often the applications have received each request."""
        logs = [(it.machine.home / "application.out").read_text() for it in self.backends]
        return Counter(int(line) for log in logs for line in log.split())

    def doctor_warns(self) -> bool:
        report = self.server.host.attempt("skein", "doctor", "-o", "json").stdout
        return any(it["check"] == "traffic" and it["outcome"] != "ok" for it in json.loads(report)["findings"])

    def has_ejected(self) -> bool:
        victim = self.victims[0].machine
        prefixes = f"{victim.address}:", f"{victim.name}/"
        return any(it["ejections"] for it in self._endpoints() if it["address"].startswith(prefixes))

    def _start_mesh(self, config: str) -> None:
        flags = [f"--workers={self.scenario.workers}"]
        flags += [f"--dns-servers={self.entry.bridge.gateway}:53"] if self.scenario.fault == "move" else []
        self.nodes = [Node(it, *flags) for it in self.proxies]
        self.server, servers = self.nodes[0], len(self.nodes) if self.scenario.removed == "server" else 1
        Mesh(self.nodes[:servers], self.nodes[servers:] + [it.node for it in self.backends if it.node]).init()
        self.server.apply(config, "--wait")
        for backend in self.backends:
            self._register(backend)
        if self.scenario.probe and self.scenario.upstream != "service":
            probers = until("the probers have their verdicts", self._probers)
            if self.scenario.fault != "remove":
                self.entry = next((it for it in self.proxies if it.name not in probers), self.entry)

    def _move(self, backend: Backend) -> None:
        machine = backend.machine
        machine.renumber(20 + backend.number)
        self._names[configs.host_name(machine)] = machine.address
        if self.scenario.old_address == "refuses":
            Machine(machine.bridge, backend.number, "successor")

    def _register(self, backend: Backend) -> None:
        """The command runs beside the server, which has credentials, and dies with the backend's machine."""
        if self.scenario.upstream == "registered":
            command = "skein", "register", "app", f"{backend.machine.address}:{UPSTREAM_PORT}", "--ttl=10s"
            backend.registration = self.server.host.start(f"register-{backend.number}", *command)
            backend.registration.wait_for("registered as")

    def _probers(self) -> list[str] | None:
        rows = sorted(self._endpoints(), key=lambda it: it["address"])
        count = self.scenario.nodes if self.scenario.fail_closed else min(self.scenario.nodes, 3)
        if [len(it["probes"]) for it in rows] != [count] * len(self.backends):
            return None
        return [it["node"] for it in rows[0]["probes"]]

    def _endpoints(self) -> Any:
        return self.server.json("endpoints")["endpoints"]
