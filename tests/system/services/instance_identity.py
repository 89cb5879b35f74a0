#!/usr/bin/env python3
# tier: ci
# area: services
# summary: Isolated instances get distinct names, and start again and get calls while the servers are down
# needs: root ip nft unshare nsenter
# takes: 20s
"""Replaces the isolated instances of an agent in each way, and calls them from both agents."""

import socket
import sys

from harness.checks import TIMEOUT_SECONDS, check_equal, eventually, until
from harness.hosts import Process
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import sandbox

CONFIG = "{ kind: Service, name: client }\n---\n{ kind: Service, name: api, instance_wait: 0s }"
SERVE = """
import socket, sys
server = socket.create_server(("127.0.0.1", 8000))
while True:
    with server.accept()[0] as client:
        client.recv(65536)
        client.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + sys.argv[1].encode())
"""
CALL = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1]).read().decode())"


def start(node: Node, name: str, *flags: str) -> Process:
    """Starts an instance that responds with `name`, and waits for its readiness as systemd does."""
    path = str(node.host.home / f"{name}.notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(path)
        manager.settimeout(TIMEOUT_SECONDS)
        run = ("skein", "run", "api", "--isolate", "--port=8000", *flags, "--")
        process = node.host.start(name, *run, sys.executable, "-c", SERVE, name, env={"NOTIFY_SOCKET": path})
        until(f"{name} is ready", lambda: b"READY=1" in manager.recv(4096))
    return process


def call(node: Node, host: str = "api.skein") -> str:
    return node.host.skein("run", "client", "--", sys.executable, "-c", CALL, f"http://{host}/").strip()


def main() -> None:
    with sandbox(isolated=True) as box:
        bridge = Bridge(box)
        server, home, other = (Node(Machine(bridge, it), "--workers=1") for it in (1, 2, 3))
        Mesh([server], [home, other]).init()
        eventually("the config is applied", lambda: server.apply(CONFIG, "--wait"))

        def expect(name: str, goal: str, host: str = "api.skein") -> None:
            eventually(goal, lambda: all(call(it, host) == name for it in (home, other)))

        first, second = start(home, "first"), start(home, "second")
        expect("first", "the first instance has the node's name", "m2.api.default.instances.skein")
        expect("second", "the second has its own", "m2-i2.api.default.instances.skein")
        first.stop()
        expect("second", "the node's name passes on", "m2.api.default.instances.skein")
        (registered,) = server.json("services", "api")["services"][0]["instances"]

        server.kill()
        start(home, "canary", "--label=version=2")
        third = start(home, "third")
        second.stop()
        expect("third", "an overlapping successor gets the calls, and one with other labels does not")
        third.kill()
        start(home, "fourth")
        expect("fourth", "an instance gets calls after a crash")

        def is_saved() -> bool:
            saved = (home.data_dir / "last-known-endpoints.json").read_text()
            return registered["id"] in saved and saved.count("/default/api/") == 1 and "m2-i2" not in saved

        until("the registration is on disk", is_saved)
        home.host.kill_all()
        home.start().wait_until_ready()
        start(home, "fifth")
        expect("fifth", "an instance gets calls after a reboot")
        check_equal("the responder by name", call(other, "m2.api.default.instances.skein"), "fifth")


if __name__ == "__main__":
    main()
