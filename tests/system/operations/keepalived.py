#!/usr/bin/env python3
# tier: long
# area: operations
# summary: The keepalived recipe moves an address after a stop, a crash and a power loss
# needs: root ip unshare nsenter keepalived /usr/bin/curl=apt:curl
"""Runs packaging/keepalived.conf, unchanged, on three machines.

The node that holds the public address is stopped, then the next is killed, then the next loses its whole machine.
Each time exactly one other node must take the address and serve. A listener that cannot open must not disturb it.
"""

import itertools
import time
from collections.abc import Callable

from harness.checks import TIMEOUT_SECONDS, check, check_equal, until
from harness.client import request
from harness.hosts import Host
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.paths import ROOT
from harness.sandbox import sandbox
from harness.traffic import Traffic

RECIPE = ROOT / "packaging/keepalived.conf"
PUBLIC = "192.0.2.100"
RESPONSES = 20
CONFIG = """
{kind: Listener, name: web, bind: ":80", protocol: http}
---
{kind: VirtualHost, name: site, domains: ["*"], routes: [{respond: {status: 200}}]}
"""


def send() -> None:
    # Long enough for one retransmitted SYN.
    check_equal("the status", request(f"http://{PUBLIC}/", seconds=1.5).status, 200)


def start_keepalived(machine: Host) -> None:
    # keepalived rejects a file that is executable or writable by others.
    recipe = machine.write("keepalived.conf", RECIPE.read_text())
    recipe.chmod(0o644)
    files = [f"--use-file={recipe}", f"--pid={machine.home}/main.pid", f"--vrrp_pid={machine.home}/vrrp.pid"]
    machine.start("keepalived", "keepalived", "--dont-fork", "--log-console", "--no-syslog", "--vrrp", *files)


def holder(nodes: list[Node]) -> Node:
    def only_holder() -> Node | None:
        holders = [it for it in nodes if f" {PUBLIC}/" in it.host.ip("address show eth0")]
        return holders[0] if len(holders) == 1 else None

    return until("exactly one node holds the address", only_holder)


def fail_over(event: str, nodes: list[Node], traffic: Traffic, fault: Callable[[Node], object]) -> tuple[Node, int]:
    """Applies the fault to the node that holds the address. Returns that node and the number of failed requests."""
    victim = holder(nodes)
    traffic.wait_for_successes(RESPONSES)
    since = len(traffic.outcomes)
    fault(victim)
    successor = holder([it for it in nodes if it is not victim])
    victim.process.wait(TIMEOUT_SECONDS)
    traffic.wait_for_successes(RESPONSES)
    gap = max(after.ended - before.ended for before, after in itertools.pairwise(traffic.successes(since - 1)))
    failures = len(traffic.errors(since))
    print(f"{event}: {victim.name} -> {successor.name}, longest gap {gap:.1f} s, {failures} failed requests")
    return victim, failures


def check_broken_listener(mesh: Mesh, traffic: Traffic) -> None:
    """A listener on an address that no machine has is refused, and leaves every node ready."""
    listener = '{kind: Listener, name: broken, bind: "192.0.2.200:81", protocol: http}'
    mesh.server().apply(f"{CONFIG}---\n{listener}")
    until("every node refuses it", lambda: set(mesh.states().values()) == {"REFUSED"})
    # Longer than keepalived needs for two failed checks.
    deadline = time.monotonic() + 4
    while time.monotonic() < deadline:
        check(all(it.is_ready() for it in mesh.nodes), "a node is not ready")
        traffic.wait_for_successes(RESPONSES)
    mesh.server().skein("config", "delete", "Listener/broken")
    mesh.wait_until_synced()
    print("a broken listener: every node stays ready, and the address keeps serving")


def main() -> None:
    with sandbox(isolated=True) as box:
        box.run("mount", "-t", "tmpfs", "tmpfs", "/run")
        bridge = Bridge(box, "192.0.2")
        machines = [Machine(bridge, number) for number in (1, 2, 3)]
        nodes = [Node(it, f"--advertise={it.address}", "--workers=1", "--drain-delay=5s") for it in machines]
        mesh = Mesh(nodes).init()
        mesh.server().apply(CONFIG, "--wait")
        for machine in machines:
            start_keepalived(machine)
        traffic = Traffic("requests to the public address", send)

        stopped, failures = fail_over("SIGTERM", nodes, traffic, lambda it: it.process.terminate())
        check(failures <= 1, "a graceful stop may fail only the request that is in flight when the address moves")
        stopped.start().wait_until_ready()
        check_broken_listener(mesh, traffic)
        killed, _ = fail_over("SIGKILL", nodes, traffic, Node.kill)
        killed.start().wait_until_ready()
        fail_over("power off", nodes, traffic, lambda it: it.host.power_off())


if __name__ == "__main__":
    main()
