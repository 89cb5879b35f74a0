#!/usr/bin/env python3
# tier: long
# area: services
# summary: Calls stay local behind NAT, and sessions outlast an outage in which their node's registration expires
# needs: root ip nft unshare nsenter curl
# takes: 2m
"""An agent behind 1:1 NAT without hairpinning runs instances, and is then cut off for over two minutes."""

import subprocess
from pathlib import Path

from harness.checks import check, check_equal, eventually, passed, until
from harness.hosts import Process
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import sandbox

APPS = ("python3", Path(__file__).with_name("link_apps.py"))
OUTSIDE = "10.99.0.2"
EXPIRY_SECONDS = 300
STREAMS = 1300
SERVICES = """
{ kind: Defaults, stream_idle_timeout: 5s }
---
{ kind: Service, name: web }
---
{ kind: Service, name: api }
---
{ kind: Service, name: db, protocol: tcp, ports: [5432], probe: { tcp: false } }
---
{ kind: Service, name: brief, protocol: tcp, ports: [5432], probe: { tcp: false }, outage_timeout: 20s }
"""


def put_behind_nat(inside: Machine, peer: Machine) -> None:
    peer.ip(f"route add {OUTSIDE} via {inside.address}")
    rule = f"type nat hook prerouting priority dstnat; ip daddr {OUTSIDE} dnat to {inside.address};"
    inside.run("nft", "-f", "-", stdin=f"table ip nat {{\nchain inward {{ {rule} }}\n}}\n")


def serve(machine: Machine, server: Node, service: str, port: int) -> Process:
    process = machine.start(service, "skein", "run", service, f"--port={port}", "--", *APPS, "serve", port)
    until(f"{service} is registered", lambda: f":{port}" in server.skein("services", service))
    return process


def call(machine: Machine) -> str:
    return machine.skein("run", "web", "--", "curl", "--disable", "--silent", "--max-time", "60", "http://api.skein/")


def hold(machine: Machine, client: str, service: str, argument: int) -> Process:
    command = ("skein", "run", "web", "--", *APPS, client, f"{service}.skein", argument)
    session = machine.start(f"to-{service}", *command, stdin=subprocess.PIPE)
    send(session, "before", expected="before")
    return session


def send(session: Process, line: str, expected: str) -> None:
    print(line, file=session.stdin, flush=True)
    session.wait_for(expected)


def main() -> None:
    with sandbox(isolated=True) as box:
        box.resolve_services()
        bridge = Bridge(box)
        near, far = Machine(bridge, 1), Machine(bridge, 2)
        put_behind_nat(far, near)
        server = Node(near)
        Mesh([server], [Node(far, f"--advertise={OUTSIDE}")]).init()
        server.apply(SERVICES, "--wait")
        serve(far, server, "api", 8000)
        db, brief = serve(far, server, "db", 8001), serve(far, server, "brief", 8002)
        eventually("a remote call passes the NAT, and is not from localhost", lambda: call(near) == "m2 127.0.0.6")
        eventually("a local call needs no hairpinning", lambda: call(far) == "m2 127.0.0.6")

        streams = hold(near, "streams", "api", STREAMS)
        serve(near, server, "api", 8003)
        lasting, limited = hold(near, "hold", "db", 5432), hold(near, "hold", "brief", 5432)
        far.disconnect()
        for _ in range(8):
            check_equal("a call during the outage", call(near), "m1 127.0.0.6")
        passed("new calls go to the other instance")
        until("the registration expires", lambda: ":8001" not in server.skein("services", "db"), EXPIRY_SECONDS)
        brief.wait_for("ended")
        send(limited, "during", expected="ConnectionResetError")
        passed("`outage_timeout` ends a session on both machines")

        far.connect()
        send(lasting, "after", expected="after")
        check("ended" not in db.output(), "the instance lost its connection")
        passed("by default a session outlasts its instance's registration")
        send(streams, "after", expected="after: 0 ended")
        passed(f"so do {STREAMS} silent streams, whatever the idle timeout of the edge")


if __name__ == "__main__":
    main()
