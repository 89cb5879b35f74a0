#!/usr/bin/env python3
# tier: long
# area: operations
# summary: Status and doctor with dropped ports, full disks and an unwritable log
# needs: root ip unshare nsenter nft=apt:nftables
"""Breaks one thing at a time in a mesh of three servers and an agent, and checks what the nodes report."""

import contextlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path

from harness.checks import check, check_equal, confirm, eventually, until
from harness.client import request
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox

SERVICE = """
kind: Service
name: api
instances: [{ address: "127.0.0.1:8000", node: m1 }, { address: "127.0.0.1:8000", node: m4 }]
"""
LOGGED_LISTENER = """
{ kind: Listener, name: edge, bind: ":8080", protocol: http }
---
{ kind: Defaults, access_log: { path: %s } }
"""
# These depend on how busy the machine is.
TIMING_CHECKS = ("fsync", "links")


@contextlib.contextmanager
def dropping(node: Node, packets: str) -> Iterator[None]:
    """Drops these incoming packets in the node's network namespace."""
    rules = f"table inet test {{\nchain input {{\ntype filter hook input priority 0\n{packets} drop\n}}\n}}\n"
    node.host.run("nft", "-f", "-", stdin=rules)
    yield
    node.host.run("nft", "delete", "table", "inet", "test")


def doctor(node: Node, *flags: str) -> list[str]:
    """The problems that this server finds."""
    endpoint = f"--endpoints={node.address('client')}"
    done = node.host.attempt("skein", "doctor", "-o", "json", endpoint, "--timeout=30s", *flags)
    check('"findings"' in done.stdout, done.stdout + done.stderr)
    report = json.loads(done.stdout)
    check_equal("doctor's exit code", done.returncode, int(report["outcome"] == "failure"))
    check_equal("can_stop", report.get("can_stop"), done.returncode == 0 if flags else None)
    problems = [it for it in report["findings"] if it["outcome"] != "ok" and it["check"] not in TIMING_CHECKS]
    return ["{outcome} {check} {node}: {message}; {remedy}".format(**it) for it in problems]


def expect(node: Node, *texts: str, stopping: Node | None = None) -> str:
    """Waits until doctor reports all `texts`, or no failure if there are none."""
    flags = [f"--can-stop={stopping.name}"] if stopping else []

    def reports() -> list[str]:
        found = "\n".join(doctor(node, *flags))
        check(all(text in found for text in texts) if texts else "failure" not in found, found or "no problem")
        return [found]

    return eventually(f"{' '.join(['doctor', *flags])}: {' | '.join(texts) or 'passes'}", reports)[0]


def expect_tolerance(mesh: Mesh, expected: int) -> None:
    def reports(node: Node) -> bool:
        return f"\nskein_raft_failure_tolerance {expected}\n" in node.admin("/metrics").text

    eventually(f"every node reports the tolerance {expected}", lambda: all(map(reports, mesh.nodes)))


def row(asked: Node, node: Node) -> dict:
    return next(it for it in asked.json("status")["nodes"] if it["name"] == node.name)


def roles(mesh: Mesh) -> list[Node]:
    """The leader, then the followers."""
    leader = mesh.leader()
    return sorted(mesh.servers, key=lambda it: it is not leader)


def unreachable(node: Node, port: str, protocol: str, number: int) -> str:
    return f"failure ports {node.name}: its {port} port ({protocol} {node.ip}:{number}) cannot be reached from"


def check_peer_port(mesh: Mesh) -> None:
    leader, blocked, other = roles(mesh)
    with dropping(blocked, "tcp dport 2380"):
        expect_tolerance(mesh, 0)
        eventually("the voter is shown as stale", lambda: row(other, blocked)["state"] == "STALE")
        expect(other, f"failure quorum {blocked.name}", unreachable(blocked, "peer", "TCP", 2380))
        expect(leader, "failure quorum", stopping=other)
        expect(leader, stopping=blocked)
        eventually("the leader warns", lambda: any("voter is unhealthy" in it.process.log() for it in mesh.servers))
    expect_tolerance(mesh, 1)


def check_path_between_followers(mesh: Mesh) -> None:
    leader, target, caller = roles(mesh)
    with dropping(target, f"ip saddr {caller.ip} tcp dport 2380"):
        expect_tolerance(mesh, 0)
        expect(leader, f"{unreachable(target, 'peer', 'TCP', 2380)} {caller.name}: timed out; it can from")
        expect(leader, "failure quorum", stopping=leader)
        refusal = leader.host.attempt("skein", "member", "remove", leader.name, "--timeout=30s")
        confirm(refusal.returncode != 0 and "cannot remove" in refusal.stderr, "the leader cannot be removed")
    expect_tolerance(mesh, 1)


def check_service_and_client_ports(mesh: Mesh) -> None:
    first, second, _, agent = mesh.nodes
    with dropping(agent, "tcp dport 7948"), dropping(second, f"ip saddr {agent.ip} tcp dport 2379"):
        expect(first, unreachable(agent, "service", "TCP", 7948), f"{unreachable(second, 'client', 'TCP', 2379)} m4:")
        expect(first, "default/api has no working instance without m1", stopping=first)


def check_client_ports_of_servers(mesh: Mesh) -> None:
    leader, follower, other = roles(mesh)
    agent = mesh.nodes[-1]
    with dropping(leader, 'iifname != "lo" tcp dport 2379'), dropping(follower, 'iifname != "lo" tcp dport 2379'):
        expect(other, "healthy voters without", "no node reaches its client port", stopping=other)
        check_equal("the failure tolerance", other.json("status")["failure_tolerance"], 0)
        expect(other, *(unreachable(it, "client", "TCP", 2379) for it in (leader, follower)))
        check_equal("the leader", other.json("status")["leader"], leader.name)
    expect_tolerance(mesh, 1)
    with contextlib.ExitStack() as rules:
        for server in mesh.servers:
            rules.enter_context(dropping(server, f'iifname != "lo" ip saddr != {agent.ip} tcp dport 2379'))
        expect(other, stopping=other)
        check_equal("the tolerance with ports closed between servers", other.json("status")["failure_tolerance"], 1)


def check_all_client_ports(mesh: Mesh) -> None:
    first, second, _ = mesh.servers
    with contextlib.ExitStack() as rules:
        for server in mesh.servers:
            rules.enter_context(dropping(server, 'iifname != "lo" tcp dport 2379'))
        expect(first, *(unreachable(it, "client", "TCP", 2379) for it in mesh.servers))
        expect(first, stopping=second)
    expect(first)


def check_dials_are_quiet(mesh: Mesh) -> None:
    """A dial of a TLS port is neither a mismatch nor worth a log line."""
    first, dialed, _ = mesh.servers

    def noise() -> list[str]:
        lines = dialed.admin("/metrics").text.splitlines() + dialed.process.log().splitlines()
        return [it for it in lines if it.startswith("skein_port_protocol_mismatches_total") or "handshake" in it]

    before = noise()
    expect(first)
    check(before, "the metric is missing")
    check_equal("the mismatches and failed handshakes", noise(), before)


def check_gossip_port(mesh: Mesh) -> None:
    first, _, voter, agent = mesh.nodes
    with contextlib.ExitStack() as rules:
        for node in mesh.nodes:
            rules.enter_context(dropping(node, "udp dport 7946"))
        eventually("the voter is not shown as down", lambda: row(first, voter)["state"] == "UNKNOWN")
        found = expect(first, *(unreachable(it, "gossip", "UDP", 7946) for it in (voter, agent)))
        confirm(": is down;" not in found and "remove" not in found, "doctor calls no node down")
        eventually("the voters still count", lambda: first.json("status")["failure_tolerance"] == 1)


def check_storage(box: Sandbox, mesh: Mesh, disk: Path) -> None:
    first = mesh.servers[0]
    first.apply(LOGGED_LISTENER % (disk / "access.log"))
    box.run("mount", "-o", "remount,size=8m", disk)
    box.attempt("dd", "if=/dev/zero", f"of={disk / 'filler'}", "bs=1M")
    until("a request is logged", lambda: request(f"http://{first.ip}:8080/").status)
    disks = "failure disks m1: its snapshot directory", "failure disks m4: its data directory"
    expect(first, *disks, "failure backups m1", "failure logs m1: its access log")


def main() -> None:
    with sandbox(isolated=True) as box:
        bridge, disk = Bridge(box), box.home / "disk"
        disk.mkdir()
        box.run("mount", "-t", "tmpfs", "-o", "size=1g", "tmpfs", disk)
        box.cleanup.callback(box.attempt, "umount", "--lazy", disk)
        *servers, agent = (Node(Machine(bridge, number), "--workers=1", "--public-metrics") for number in range(1, 5))
        servers[0].flags += [f"--snapshot-dir={disk / 'snapshots'}", "--snapshot-interval=2s"]
        agent.flags.append(f"--data-dir={disk / 'agent'}")
        for node in (servers[0], agent):
            node.host.start("api", sys.executable, "-m", "http.server", "--bind=127.0.0.1", 8000)
        mesh = Mesh(servers, [agent]).init()
        servers[0].apply(SERVICE, "--wait")
        until("both instances are healthy", lambda: "2/2" in servers[0].skein("services"))
        expect_tolerance(mesh, 1)
        expect(servers[1])
        expect(servers[1], stopping=servers[0])

        check_dials_are_quiet(mesh)
        check_peer_port(mesh)
        check_path_between_followers(mesh)
        check_service_and_client_ports(mesh)
        check_client_ports_of_servers(mesh)
        check_all_client_ports(mesh)
        check_gossip_port(mesh)
        check_storage(box, mesh, disk)


if __name__ == "__main__":
    main()
