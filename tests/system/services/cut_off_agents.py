#!/usr/bin/env python3
# tier: long
# area: services
# summary: The instances of an agent that reaches no client port stay for as long as they run
# needs: root ip unshare nsenter nft=apt:nftables
# takes: 3m
"""Drops the agents' packets to the client port, stops instances and agents, and waits for the leases to expire."""

import sys
import time
from pathlib import Path

from harness.checks import check_equal, confirm, eventually, passed
from harness.hosts import Process
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import sandbox

CONFIG = "{ kind: Service, name: api }\n---\n{ kind: Service, name: client }"
LEASE_SECONDS = 120
DROP = "table inet test { chain output { type filter hook output priority 0; tcp dport 2379 drop; }; }"
SERVE = (sys.executable, Path(__file__).with_name("restart_apps.py"), "http")
CALL = """
import urllib.request
for _ in range(20):
    urllib.request.urlopen("http://api.skein/", b"order", timeout=10)
"""


def start_instance(node: Node, port: int) -> Process:
    return node.host.start(f"api-{port}", "skein", "run", "api", f"--port={port}", "--", *SERVE, port)


def main() -> None:
    with sandbox(isolated=True) as box:
        box.resolve_services()
        bridge = Bridge(box)
        server, *agents = (Node(Machine(bridge, it), "--workers=1") for it in range(1, 5))
        serving, idle, dead = agents
        Mesh([server], agents).init()
        eventually("the config is applied", lambda: server.apply(CONFIG, "--wait"))

        def hosts() -> set[str]:
            keys = server.skein("get", "--prefix", "--keys-only", "/skein/endpoints/").split()
            return {key.rsplit("/", 1)[1].split("-")[0] for key in keys}

        def healthy() -> list[str]:
            instances = server.json("services", "api")["services"][0]["instances"]
            return sorted(it["node"] for it in instances if it["state"] == "healthy")

        instances = {agent.name: start_instance(agent, 8000) for agent in agents}
        second = start_instance(serving, 8001)
        eventually("four instances are healthy", lambda: len(healthy()) == 4)

        for agent in agents:
            agent.host.run("nft", "-f", "-", stdin=DROP)
        expiry = time.monotonic() + LEASE_SECONDS
        second.stop()
        instances[idle.name].stop()
        dead.kill()
        eventually("only the running instance gets calls", lambda: healthy() == [serving.name])

        time.sleep(max(0, expiry + 15 - time.monotonic()))
        eventually("the idle and the dead agent lose their instances", lambda: not hosts() & {idle.name, dead.name})
        check_equal("the nodes with registrations", hosts(), {serving.name})
        check_equal("the healthy instances", healthy(), [serving.name])
        server.host.skein("run", "client", "--", sys.executable, "-c", CALL)
        passed("calls succeed after the lease's TTL")
        note = f"{serving.name}: this agent gets no config from any server"
        confirm(note in server.skein("status"), "status reports that the agent is cut off")

        server.skein("member", "remove", serving.name)
        eventually("a removed agent loses its instances", lambda: not hosts())


if __name__ == "__main__":
    main()
