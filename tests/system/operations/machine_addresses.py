#!/usr/bin/env python3
# tier: long
# area: operations
# summary: Nodes detect their addresses: after a move, beside a NAT interface, and with IPv6
# needs: root ip unshare nsenter
# takes: 1m
"""No node gets `--advertise`. After each change, every node must be listed at its address and serve a new config."""

from collections.abc import Mapping
from pathlib import Path

from fleet import confirm_working, page
from harness.checks import check_equal, confirm, skip_part, until
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import sandbox
from harness.traffic import Traffic

IPV6_PREFIX = "fd00:88::"


def new_node(bridge: Bridge, number: int) -> Node:
    return Node(Machine(bridge, number), "--workers=1")


def move(numbers: Mapping[Node, int], *flags: str) -> None:
    """The machines lose power together, and boot at other addresses. `flags` are for this start only."""
    for node in numbers:
        node.host.power_off()
    for node, number in numbers.items():
        node.host.renumber(number)
        node.host.connect()
        node.ip, usual = node.host.address, node.arguments
        node.start(*usual, *flags).arguments = usual


def add_nat_interface(machine: Machine) -> None:
    """As under Vagrant: the default route has an address that is the same on every machine."""
    machine.ip("link add name nat0 up type veth peer name nat1")
    machine.ip("link set nat1 up")
    machine.ip("address add 10.0.2.15/24 dev nat0")
    machine.ip("route replace default via 10.0.2.2")


def add_ipv6(machine: Machine, number: int) -> str:
    """Returns the address as a URL has it."""
    machine.ip(f"address add {IPV6_PREFIX}{number}/64 dev eth0 nodad")
    machine.ip(f"-6 route add default via {IPV6_PREFIX}fe")
    return f"[{IPV6_PREFIX}{number}]"


def check_moves(bridge: Bridge) -> None:
    m1, m2, m3, running, stopped, moved = nodes = [new_node(bridge, number) for number in range(1, 7)]
    single = Mesh([m1]).init()
    move({m1: 11})
    confirm_working(single, "a single server moves")
    confirm(m1.json("status", f"--data-dir={m1.data_dir}")["has_quorum"], "`status --data-dir` reaches it")
    # Tokens take the servers' addresses from there.
    identity = m1.data_dir / "credentials/identity.json"
    until("it has recorded its new address", lambda: m1.address("client") in m1.host.run("cat", identity))

    mesh = Mesh(nodes[:3], nodes[3:])
    for node in (m3, running):
        add_nat_interface(node.host)
    for node in nodes[1:]:
        node.start("join", m1.token("server" if node in mesh.servers else "agent"))
    confirm_working(mesh, "a server and an agent join, whose default routes are on another interface")

    move({m3: 13, running: 14})
    confirm_working(mesh, "these two move")

    running.stop()
    running.host.ip("-4 address flush dev eth0")
    running.start()
    until("the agent has chosen its address", lambda: ":9901" in running.host.run("ss", "-ltn"))
    running.host.renumber(14)
    confirm_working(mesh, "the agent keeps its address if it starts before that interface is configured")

    visits = Traffic("requests to the running agent", lambda: page(running.ip), 0.1)
    move({m1: 2, m2: 13, m3: 11})
    confirm_working(mesh, "the three servers swap their addresses")

    for agent in (stopped, moved):
        check_equal(f"{agent.name}'s exit code", agent.stop(), 0)
    numbers = {m1: 21, m2: 22, m3: 23}
    servers = f"--server={','.join(f'{bridge.subnet}.{it}' for it in numbers.values())}"
    move(numbers, servers)
    confirm_working(Mesh(mesh.servers, [running]), "all servers move with --server, and a running agent follows")
    visits.finish()

    stopped.start()
    move({moved: 26}, servers)
    confirm_working(mesh, "agents that were off follow: with no flag, or with --server if they have moved too")
    for node in nodes:
        node.host.power_off()


def check_ipv6(bridge: Bridge) -> None:
    bridge.box.ip(f"address add {IPV6_PREFIX}fe/64 dev {Bridge.DEVICE} nodad")
    first, second, dual = nodes = [new_node(bridge, number) for number in (31, 32, 33)]
    for number, node in enumerate(nodes, 31):
        node.ip = add_ipv6(node.host, number)
    for node in (first, second):
        node.host.ip("-4 address flush dev eth0")
    confirm_working(Mesh([first, second], [dual]).init(), "two IPv6-only servers and a dual-stack agent form a mesh")
    confirm(page(dual.host.address) == page(dual.ip), "the agent's listener also serves IPv4")

    founder = new_node(bridge, 34)
    ipv6 = add_ipv6(founder.host, 34)
    confirm_working(Mesh([founder]).init(), "a dual-stack server founds a mesh on IPv4")
    confirm(page(ipv6) == page(founder.ip), "its listener also serves IPv6")


def main() -> None:
    with sandbox(isolated=True) as box:
        bridge = Bridge(box)
        check_moves(bridge)
        if Path("/proc/net/if_inet6").exists() and box.ip("-6 address show dev lo"):
            check_ipv6(bridge)
        else:
            skip_part("IPv6, which is disabled in this kernel")


if __name__ == "__main__":
    main()
