#!/usr/bin/env python3
# tier: long
# area: services
# summary: Redis Sentinel fails over between named instances, isolated and on the machines' own networks
# needs: root ip unshare nsenter nft redis-server redis-cli
# takes: 1m
"""Runs a primary, a replica and three Sentinels on three machines, with the settings of docs/services/names.md.

The primary is killed. The replica must take over with its data, and the primary must return on another machine as a
replica, under its old name.
"""

from harness.checks import check_equal, eventually
from harness.hosts import Process
from harness.machines import Bridge, Machine
from harness.manual import code_blocks
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import sandbox

CONFIG = """
{ kind: Service, name: web }
---
{ kind: Service, name: redis, protocol: tcp, ports: [6379] }
---
{ kind: Service, name: sentinel, protocol: tcp, ports: [26379] }
"""
PORTS = {"redis": 6379, "sentinel": 26379}


class Group:
    """Its members are the instances MODE-0, MODE-1 and so on, of both services."""

    def __init__(self, mode: str, client: Machine) -> None:
        self.mode, self.client = mode, client
        self.flags = ["--isolate"] if mode == "isolated" else []

    def host(self, service: str, number: int) -> str:
        return f"{self.mode}-{number}.{service}.default.instances.skein"

    def start(self, machine: Machine, service: str, number: int) -> Process:
        name = f"{self.mode}-{number}"
        names = {"r0.": f"{self.mode}-0.", "r1.": f"{name}.", "s0.": f"{name}."}
        [config] = [it for it in code_blocks("services/names.md", names) if it.startswith(f"# {service}.conf")]
        if service == "sentinel":
            config += "\nsentinel down-after-milliseconds main 5000\nsentinel failover-timeout main 15000\n"
        elif number == 0:
            config = config.replace("replicaof", "# replicaof")
        directory = machine.home / f"{service}-{name}"
        directory.mkdir()
        config += f"\nprotected-mode no\nbind {'0.0.0.0' if self.flags else '127.0.0.1'}\n"
        (directory / "conf").write_text(config)
        command = ["redis-server", directory / "conf", *(["--sentinel"] if service == "sentinel" else [])]
        flags = [*self.flags, "--name", name, "--port", PORTS[service]]
        return machine.start(directory.name, "skein", "run", service, *flags, "--", *command, cwd=directory)

    def ask(self, service: str, number: int, command: str) -> list[str]:
        target = ("-h", self.host(service, number), "-p", PORTS[service])
        return self.client.skein("run", "web", *self.flags, "--", "redis-cli", *target, *command.split()).split()

    def all_sentinels_report(self, command: str, text: str) -> bool:
        return all(text in " ".join(self.ask("sentinel", number, f"sentinel {command} main")) for number in range(3))


def check_failover(mode: str, machines: list[Machine]) -> None:
    group = Group(mode, machines[2])
    primary = group.start(machines[0], "redis", 0)
    group.start(machines[1], "redis", 1)
    eventually(f"{mode}: the primary takes a write", lambda: group.ask("redis", 0, "set before 1") == ["OK"])
    eventually("the replica has it", lambda: group.ask("redis", 1, "get before") == ["1"])
    for number, machine in enumerate(machines):
        group.start(machine, "sentinel", number)
    eventually("the Sentinels know each other", lambda: group.all_sentinels_report("ckquorum", "OK 3 usable"))
    eventually("they reach the replica", lambda: group.all_sentinels_report("replicas", "master-link-status ok"))

    primary.kill()
    replica = group.host("redis", 1)
    eventually("they promote the replica", lambda: group.all_sentinels_report("get-master-addr-by-name", replica))
    check_equal("a write to the new primary", group.ask("redis", 1, "set after 2"), ["OK"])
    group.start(machines[2], "redis", 0)
    eventually("the old primary follows it", lambda: group.ask("redis", 0, "mget before after") == ["1", "2"])


def main() -> None:
    with sandbox(isolated=True) as box:
        box.resolve_services()
        bridge = Bridge(box)
        machines = [Machine(bridge, number) for number in (1, 2, 3)]
        server, *agents = [Node(machine) for machine in machines]
        mesh = Mesh([server], agents).init()
        server.apply(CONFIG)
        mesh.wait_until_synced()
        for mode in ("isolated", "shared"):
            check_failover(mode, machines)


if __name__ == "__main__":
    main()
