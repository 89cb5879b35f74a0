#!/usr/bin/env python3
# tier: long
# area: operations proxy
# summary: A node that fails what its peers serve is unready, and one whose probers are cut off probes for itself
# needs: root ip nft unshare nsenter faketime
# takes: 5m
"""Cuts some of four nodes off from three backend machines, and sets a node's clock back.

The nodes get no request while their readiness is judged, so they must notice each fault and its end by themselves.
Faults that a node shares with most others, or that are the backends' own, must leave it ready.
"""

import contextlib
import ssl
import sys
import time
from collections.abc import Iterator, Sequence

from harness.checks import check, confirm, eventually, passed, until
from harness.client import request
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox

# The time within which a node must notice that it is isolated, and so the time for which a false alarm is awaited.
NOTICE_SECONDS = 30
PORT = 8000
# `http.server` itself would first wait for a reverse DNS lookup.
SERVER = f"""
import http.server, socketserver, sys
socketserver.TCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer((sys.argv[1], {PORT}), http.server.SimpleHTTPRequestHandler).serve_forever()
"""
SITE = """
{kind: Listener, name: web, bind: ":80", protocol: http}
---
{kind: VirtualHost, name: site, domains: ["*"], routes: [{to: %s}]}
---
"""


class Testbed:
    def __init__(self, box: Sandbox) -> None:
        self.box, bridge = box, Bridge(box)
        machines = [Machine(bridge, number) for number in (1, 2, 3, 4)]
        self.nodes = [Node(it, f"--advertise={it.address}", "--workers=1") for it in machines]
        self.backends = [Machine(bridge, number) for number in (11, 12, 13)]
        self.start_backends()
        # libfaketime names its shared memory after process ids, which other PID namespaces use too.
        box.run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
        self.clock = box.write("clock", "+0\n")
        self.nodes[-1].environment |= {
            "LD_PRELOAD": box.run("faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD").strip(),
            "FAKETIME_TIMESTAMP_FILE": str(self.clock),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }
        self.mesh = Mesh(self.nodes[:1], self.nodes[1:]).init()
        box.skein("login", self.mesh.server().token("monitor"))
        login = box.home / ".config/skein/contexts/default"
        box.skein("env")
        self.tls = ssl.create_default_context(cafile=login / "ca.pem")
        self.tls.load_cert_chain(login / "cert.pem", login / "key.pem")

    def start_backends(self) -> None:
        for it in self.backends:
            it.start("backend", sys.executable, "-c", SERVER, it.address)
            until("the backend serves", lambda it=it: request(f"http://{it.address}:{PORT}/", seconds=1))

    def route_to(self, backends: Sequence[Machine], fields: str = "") -> None:
        endpoints = [f"{it.address}:{PORT}" for it in backends]
        cluster = f"{{kind: Cluster, name: app, endpoints: {endpoints}, {fields}}}"
        self.mesh.server().apply(SITE % "app" + cluster, "--wait")

    @contextlib.contextmanager
    def cut(self, nodes: Sequence[Node], backends: Sequence[Machine]) -> Iterator[None]:
        """The backends drop the packets of these nodes."""
        rule = f"ip saddr {{ {', '.join(it.ip for it in nodes)} }} drop"
        for it in backends:
            chain = f"chain input {{\ntype filter hook input priority 0\n{rule}\n}}"
            it.run("nft", "-f", "-", stdin=f"table ip cut {{\n{chain}\n}}\n")
        yield
        for it in backends:
            it.run("nft", "delete", "table", "ip", "cut")

    def unready(self) -> list[Node]:
        return [it for it in self.nodes if not it.is_ready()]

    def reason(self, node: Node) -> str:
        return request(f"https://{node.address('admin')}/ready", tls=self.tls).json()["reason"]

    def doctor(self) -> str:
        return self.mesh.server().host.attempt("skein", "doctor").stdout

    def expect_unready(self, node: Node) -> None:
        start = time.monotonic()
        until(f"only {node.name} is unready", lambda: self.unready() == [node], NOTICE_SECONDS)
        passed(f"{node.name} is unready after {time.monotonic() - start:.0f} s")

    def expect_all_ready(self, situation: str, seconds: float = NOTICE_SECONDS) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            check(not self.unready(), f"a node is unready although {situation}")
            time.sleep(0.2)
        passed(f"all nodes stay ready when {situation}")


def serves(node: Node) -> bool:
    return request(f"http://{node.ip}/", seconds=2).status == 200


def check_network(bed: Testbed) -> None:
    victim = bed.nodes[1]
    bed.route_to(bed.backends)
    with bed.cut([victim], bed.backends):
        bed.expect_unready(victim)
        confirm("reaches no other machine" in bed.reason(victim), "/ready names the cause")
        warning = f"cannot reach {bed.backends[0].address}:{PORT}"
        eventually("doctor names the endpoints", lambda: warning in bed.doctor())
    eventually("it is ready again", lambda: not bed.unready(), NOTICE_SECONDS)
    confirm(serves(victim), "it serves")


def check_false_alarms(bed: Testbed) -> None:
    with bed.cut(bed.nodes[1:], bed.backends):
        bed.expect_all_ready("most of them are cut off")
    with bed.cut(bed.nodes, bed.backends):
        bed.expect_all_ready("all backends are silent")
    bed.expect_all_ready("the backends return", 15)
    with bed.cut(bed.nodes[1:2], bed.backends[1:]):
        for it in bed.backends:
            it.kill_all()
        bed.expect_all_ready("the backends refuse connections")
    bed.start_backends()
    bed.route_to(bed.backends[:1])
    with bed.cut(bed.nodes[1:2], bed.backends[:1]):
        bed.expect_all_ready("the only backend is silent to one of them")


def check_doubts(bed: Testbed) -> None:
    """Each node in turn is the only one that reaches the endpoint. One of them is not its prober."""
    bed.route_to(bed.backends[:1], "probe: {http: /, every: 1s, timeout: 1s}, panic_threshold: 0")
    for survivor in bed.nodes:
        others = [it for it in bed.nodes if it is not survivor]
        until("all nodes serve", lambda: all(map(serves, bed.nodes)))
        with bed.cut(others, bed.backends[:1]):
            for it in others:
                until("the probe fails", lambda it=it: "no healthy" in request(f"http://{it.ip}/", seconds=1).text)
            until(f"{survivor.name} serves", lambda it=survivor: serves(it), NOTICE_SECONDS)
            deadline = time.monotonic() + 5
            while time.monotonic() < deadline:
                check(serves(survivor), f"{survivor.name} follows the probers that are cut off")
                time.sleep(0.05)
        passed(f"{survivor.name} serves while all other nodes are cut off")


def check_clock(bed: Testbed) -> None:
    host, victim = bed.nodes[0], bed.nodes[-1]
    bed.mesh.server().apply(SITE % "{service: api}" + "{kind: Service, name: api}", "--wait")
    host.host.start("api", "skein", "run", "api", f"--port={PORT}", "--", sys.executable, "-c", SERVER, "127.0.0.1")
    until("all nodes call the service", lambda: all(map(serves, bed.nodes)))
    bed.clock.write_text("-1h\n")
    bed.expect_unready(victim)
    # By that clock, the monitor's certificate is not valid either, so `/ready` withholds the cause.
    eventually("doctor names the cause", lambda: "not valid by this node's clock" in bed.doctor())
    bed.clock.write_text("+0\n")
    eventually("it is ready again", lambda: not bed.unready(), NOTICE_SECONDS)
    eventually("it serves", lambda: serves(victim))


def main() -> None:
    with sandbox(isolated=True) as box:
        bed = Testbed(box)
        check_network(bed)
        check_false_alarms(bed)
        check_doubts(bed)
        check_clock(bed)


if __name__ == "__main__":
    main()
