#!/usr/bin/env python3
# tier: long
# area: operations
# summary: The keepalived recipe keeps an address during a restart, and moves it after a stop, a crash and a power loss
# needs: root ip unshare nsenter keepalived /usr/bin/curl=apt:curl
"""Runs packaging/keepalived.conf, unchanged, on three machines.

The node that holds the public address is restarted, and must keep it. Then it is stopped, the next is killed, the next
never finishes a restart, and the next loses its whole machine. Each time exactly one other node must take the address
and serve. A listener that cannot open must not disturb it.

Stand-ins replace systemd's descriptor store and `systemctl list-jobs`.
"""

import itertools
import os
import time
from collections.abc import Callable
from pathlib import Path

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
# On the check's own /run, which the recipe's unprivileged user can read.
SYSTEMD = Path("/run/systemd-stand-in")
SYSTEMCTL = f"""#!/bin/sh
[ "$*" = "list-jobs --no-legend skein.service" ] && cat "{SYSTEMD}/$(uname -n)"
"""


# The default is long enough for one retransmitted SYN.
def send(seconds: float = 1.5) -> None:
    check_equal("the status", request(f"http://{PUBLIC}/", seconds=seconds).status, 200)


def install_systemctl() -> None:
    SYSTEMD.mkdir()
    (SYSTEMD / "systemctl").write_text(SYSTEMCTL)
    for path in (SYSTEMD, SYSTEMD / "systemctl"):
        path.chmod(0o755)


def set_job(node: Node, job: str = "") -> None:
    """Sets the type of the unit's job, or ends the job."""
    partial = SYSTEMD / "partial"
    partial.write_text(job and f"1234 skein.service {job} running\n")
    partial.chmod(0o644)
    partial.replace(SYSTEMD / node.name)


def start_again(node: Node) -> None:
    node.start().wait_until_ready()
    set_job(node)


def stop(node: Node) -> None:
    set_job(node, "stop")
    node.process.terminate()


def stall_restart(node: Node) -> None:
    set_job(node, "start")
    node.kill()


def start_keepalived(machine: Host) -> None:
    # keepalived rejects a file that is executable or writable by others.
    recipe = machine.write("keepalived.conf", RECIPE.read_text())
    recipe.chmod(0o644)
    files = [f"--use-file={recipe}", f"--pid={machine.home}/main.pid", f"--vrrp_pid={machine.home}/vrrp.pid"]
    flags = ["--dont-fork", "--log-console", "--no-syslog", "--vrrp", *files]
    machine.start("keepalived", "keepalived", *flags, env={"PATH": f"{SYSTEMD}:{os.environ['PATH']}"})


def has_address(node: Node) -> bool:
    return f" {PUBLIC}/" in node.host.ip("address show eth0")


def holder(nodes: list[Node]) -> Node:
    def only_holder() -> Node | None:
        holders = list(filter(has_address, nodes))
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


def check_restart(nodes: list[Node]) -> None:
    node = holder(nodes)
    patient = Traffic("requests during a restart", lambda: send(TIMEOUT_SECONDS))
    looks = Traffic("checks that the address stays", lambda: check(has_address(node), "it has moved"), 0.2)
    patient.wait_for_successes(RESPONSES)
    set_job(node, "restart")
    check_equal("the exit code", node.stop(), 0)
    set_job(node, "start")
    # Each of these is longer than keepalived needs for two failed checks.
    looks.wait_for_successes(25)
    start_again(node)
    looks.wait_for_successes(25)
    patient.wait_for_successes(RESPONSES)
    looks.finish()
    patient.finish()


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
        flags = ("--workers=1", "--drain-delay=5s")
        nodes = [Node(it, f"--advertise={it.address}", *flags, supervised=True) for it in machines]
        mesh = Mesh(nodes).init()
        mesh.server().apply(CONFIG, "--wait")
        install_systemctl()
        for node in nodes:
            set_job(node)
            start_keepalived(node.host)
        check_restart(nodes)
        traffic = Traffic("requests to the public address", send)

        stopped, failures = fail_over("SIGTERM", nodes, traffic, stop)
        check(failures <= 1, "a graceful stop may fail only the request that is in flight when the address moves")
        start_again(stopped)
        check_broken_listener(mesh, traffic)
        killed, _ = fail_over("SIGKILL", nodes, traffic, Node.kill)
        start_again(killed)
        stalled, _ = fail_over("a stalled restart", nodes, traffic, stall_restart)
        start_again(stalled)
        fail_over("power off", nodes, traffic, lambda it: it.host.power_off())


if __name__ == "__main__":
    main()
