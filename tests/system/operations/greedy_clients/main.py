#!/usr/bin/env python3
# tier: ci
# area: store operations
# summary: A greedy client starves no deploy, config change, login or request, and doctor names it
# needs: root ip unshare nsenter prlimit
# takes: 50s
"""Each seed draws one greedy client, and runs it against three servers with 1 GiB and 1,024 descriptors each.

Meanwhile the check replaces a registered endpoint and a Service's instance, writes config, logs in and sends GETs.
None of that may fail. The servers see 1 GiB in /proc/meminfo, and each must always have left space for a full store.
"""

import argparse
import base64
import json
import random
import re
import ssl
import sys
from dataclasses import dataclass
from pathlib import Path

from greedy import USER
from harness.checks import check, check_equal, passed, until
from harness.client import request
from harness.hosts import Host, Process
from harness.machines import Bridge, Machine
from harness.memory import with_memory
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox
from harness.traffic import Traffic
from harness.upstreams import Upstream

MEMORY_BYTES = 1 << 30
QUOTA_BYTES = 256 << 20
DESCRIPTORS = 1024
# What a client with the usual timeouts allows.
PATIENCE_SECONDS = 10
# The number of connections to each server.
KINDS = {
    "fill": range(1, 2),
    "old_password": range(300, 600),
    "long_polls": range(1000, 1300),
    "slow_reads": range(80, 100),
    "guessed_passwords": range(300, 600),
}
CONFIG = """
{ kind: Listener, name: web, bind: ":8080", protocol: http }
---
{ kind: Cluster, name: shop, service: shop }
---
{ kind: Service, name: api }
---
kind: VirtualHost
name: site
domains: ["*"]
routes:
  - { match: { path_prefix: /shop }, to: shop }
  - { match: { path_prefix: /api }, to: { service: api } }
  - { match: { path_prefix: /version }, respond: { status: 200, body: "%s" } }
"""
APPLICATION = """
import sys, threading
from harness.upstreams import Upstream
Upstream(sys.argv[1], port=int(sys.argv[2]))
threading.Event().wait()
"""


@dataclass(frozen=True)
class Scenario:
    kind: str
    connections: int
    # The indexes of the servers that the greedy client uses.
    targets: list[int]
    # Whether it runs on the machine of the other clients.
    shares_address: bool

    @classmethod
    def draw(cls, seed: int) -> "Scenario":
        draws, kind = random.Random(seed), list(KINDS)[seed % len(KINDS)]
        targets = draws.sample(range(3), draws.choice([1, 1, 2]))
        return cls(kind, draws.choice(KINDS[kind]), targets, draws.random() < 0.5)


class Trial:
    def __init__(self, box: Sandbox, bridge: Bridge, seed: int) -> None:
        self.box, self.bridge, self.scenario = box, bridge, Scenario.draw(seed)
        print(f"seed {seed}: {self.scenario}", flush=True)
        self.machines = [Machine(bridge, n, f"s{seed}-m{n}") for n in range(1, 5)]
        quota = "--quota=8MiB" if self.scenario.kind == "fill" else f"--quota={QUOTA_BYTES >> 20}MiB"
        self.servers = [Node(it, "--workers=1", quota, program=small_skein(it)) for it in self.machines[:3]]
        self.target = self.servers[self.scenario.targets[0]]
        self.deployed: list[Process] = []

    def set_up(self) -> None:
        first = Mesh(self.servers).init().server()
        for user in (USER, "ann"):
            first.skein("role", "add", user)
            first.skein("role", "grant-permission", user, "readwrite", f"{user}/", "--prefix")
            first.skein("user", "add", user, "--new-password=secret")
            first.skein("user", "grant-role", user, user)
        first.skein("put", "ann/colour", "blue")
        self.ca = self.box.write("ca.pem", first.skein("ca", "export"))
        self.box.skein("login", first.token("admin"), f"--context={first.name}")
        self.endpoint = f"--endpoints=https://{self.target.address('client')}"
        self.admin = (f"--context={first.name}", self.endpoint)
        self.write_config(0)
        self.deploy(0)

    def get(self, server: Node, path: str) -> str:
        response = request(f"http://{server.ip}:8080{path}", seconds=PATIENCE_SECONDS)
        check_equal(f"the status of {path} on {server.name}", response.status, 200)
        return response.text

    def get_everywhere(self) -> None:
        for server in self.servers:
            self.get(server, "/shop")
            self.get(server, "/api")
            check_equal(f"/ready on {server.name}", server.admin("/ready", seconds=PATIENCE_SECONDS).status, 200)

    def write_config(self, version: int) -> None:
        self.box.skein("apply", "-f", "-", "--wait", *self.admin, stdin=CONFIG % ("v" * (version + 1)))
        check_equal("the new config", self.get(self.target, "/version"), "v" * (version + 1))

    def deploy(self, version: int) -> None:
        """Starts the next release of both applications, and stops the previous one once that reports success."""
        name, port = f"v{version}", 8000 + version
        address = Upstream(name, self.bridge.gateway).address
        run = ("skein", "run", "api", f"--port={port}", "--", sys.executable, "-c", APPLICATION, name, port)
        started = [
            self.box.start(f"register-{name}", "skein", "register", "shop", address, *self.admin),
            self.servers[(self.scenario.targets[0] + version) % 3].host.start(f"run-{name}", *run),
        ]
        for process in started:
            process.wait_for("registered as")
        for server in self.servers:
            for path in ("/shop", "/api"):
                until(f"{name} serves {path} on {server.name}", lambda s=server, p=path: self.get(s, p) == name, 30)
        for process in self.deployed:
            process.stop()
        self.deployed = started

    def log_in(self) -> None:
        flags = (self.endpoint, f"--cacert={self.ca}", "--user=ann:secret")
        check_equal("a read by `skein get`", self.machines[3].skein("get", "ann/colour", *flags), "blue\n")
        response = request(
            f"https://{self.target.address('client')}/v1/keys/ann/colour",
            headers={"authorization": f"Basic {base64.b64encode(b'ann:secret').decode()}"},
            tls=ssl.create_default_context(cafile=self.ca),
            seconds=PATIENCE_SECONDS,
        )
        check_equal("a read over HTTP", (response.status, response.text), (200, "blue"))

    def problems(self) -> str:
        report = self.box.attempt("skein", "doctor", "-o", "json", *self.admin)
        check(report.stdout, f"doctor failed: {report.stderr}")
        return json.dumps(json.loads(report.stdout))

    def start_greedy_client(self) -> Process:
        it = self.scenario
        host = self.box if it.shares_address else self.machines[3]
        arguments = (it.kind, self.ca, "secret", it.connections, *(self.servers[n].ip for n in it.targets))
        client = host.start("greedy", sys.executable, Path(__file__).with_name("greedy.py"), *arguments)
        client.wait_for("saturated")
        return client

    def run(self) -> None:
        self.set_up()
        check("greedy-client" not in self.problems(), "doctor names a greedy client before there is one")
        traffic = Traffic("GETs", self.get_everywhere, pause_seconds=0.1)
        greedy = self.start_greedy_client()
        for version in (1, 2):
            self.log_in()
            self.write_config(version)
            self.deploy(version)
        traffic.finish()
        check(greedy.poll() is None, "the greedy client has ended")
        peaks = [peak_memory(it) for it in self.servers]
        check(max(peaks) + QUOTA_BYTES < MEMORY_BYTES, f"a server used {max(peaks) >> 20} MiB")
        named = re.compile(rf"greedy-client[^}}]*\b{USER}\b")
        until("doctor names the greedy client", lambda: named.search(self.problems()), 30)
        passed(f"deploys, config and logins worked, and the largest server used {max(peaks) >> 20} MiB")
        for process in (greedy, *self.deployed):
            process.kill()
        for machine in self.machines:
            machine.power_off()


def small_skein(host: Host) -> Path:
    limited = f'exec prlimit --nofile={DESCRIPTORS}:{DESCRIPTORS} {with_memory(host, MEMORY_BYTES)} "$@"'
    program = host.write("limited-skein", f"#!/bin/sh\n{limited}\n")
    program.chmod(0o755)
    return program


def peak_memory(server: Node) -> int:
    check(server.is_running(), f"{server.name} has exited")
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{server.process.pid}/status").read_text())[0]) << 10


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=3, help="the number of seeds")
    options = parser.parse_args()
    with sandbox(isolated=True) as box:
        bridge = Bridge(box)
        for seed in range(options.seed, options.seed + options.count):
            Trial(box, bridge, seed).run()


if __name__ == "__main__":
    main()
