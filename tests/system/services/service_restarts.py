#!/usr/bin/env python3
# tier: long
# area: services
# summary: Restarts of a server, an agent and an only instance fail no call and no look-up
# needs: root ip nft unshare nsenter
# takes: 1m
"""Restarts nodes under dense calls: from the edge, from isolated workloads and from the machines' own network.

Every call depends on a single instance, so none can be saved by another node.
"""

import argparse
import json
import sys
import time
from collections import Counter
from collections.abc import Collection
from pathlib import Path

from harness.checks import TIMEOUT_SECONDS, Fatal, check, check_equal, eventually, passed, until
from harness.hosts import Host, Process
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox

APPS = (sys.executable, Path(__file__).with_name("restart_apps.py"))
LONG_DRAIN, SHORT_DRAIN = "--drain-time=10m", "--drain-time=3s"
CONFIG = """
{ kind: Service, name: client }
---
{ kind: Service, name: front }
---
{ kind: Service, name: api }
---
{ kind: Service, name: split }
---
{ kind: Service, name: echo, protocol: tcp, ports: [7000] }
---
kind: VirtualHost
name: split
domains: [split.skein]
routes: [{ to: [{ service: split, subset: { version: m2 }, weight: 1 }] }]
---
{ kind: Listener, name: edge, bind: ":80", protocol: http }
---
{ kind: VirtualHost, name: edge, domains: ["*"], routes: [{ to: { service: front } }] }
"""


class Callers:
    def __init__(self) -> None:
        self._running: dict[str, tuple[Process, Collection[str]]] = {}
        self._judged: Counter[str] = Counter()

    def start(self, name: str, host: Host, wrapper: Collection[str], *kinds: str) -> None:
        self._running[name] = host.start(name, *wrapper, *APPS, "call", *kinds), kinds

    def stop(self, name: str) -> None:
        self._running.pop(name)[0].kill()

    def wait_for_progress(self, when: str) -> None:
        since = time.monotonic()

        def all_have_progressed() -> bool:
            for name, (_, kinds) in self._running.items():
                served = Counter(kind for kind, start, _, error in self._calls(name) if start > since and not error)
                check(all(served[it] >= 3 for it in kinds), f"{name} has only {dict(served)}")
            return True

        until(f"every caller is served {when}", all_have_progressed)

    def judge(self, event: str) -> None:
        """Checks the calls since the last event."""
        self.wait_for_progress(f"after {event}")
        errors, durations = Counter(), []
        for name in self._running:
            for kind, start, end, error in self._calls(name):
                self._judged[name] += 1
                durations.append(end - start)
                if error:
                    errors[f"{name}, {kind}: {error}"] += 1
        check(not errors, f"{event} failed calls:" + "".join(f"\n  {n}x {it}" for it, n in errors.items()))
        passed(f"{event} failed none of {len(durations)} calls; the longest took {max(durations):.1f} s")

    def ignore_so_far(self) -> None:
        self._judged.update({name: len(self._calls(name)) for name in self._running})

    def _calls(self, name: str) -> list[list]:
        process = self._running[name][0]
        if process.poll() is not None:
            raise Fatal(f"{name} exited with {process.returncode}")
        return [json.loads(it) for it in process.output().split("\n")[self._judged[name] : -1]]


def as_service(name: str, *flags: str) -> tuple[str, ...]:
    return ("skein", "run", name, *flags, "--")


def start_api(host: Host, port: int) -> Process:
    return host.start("api", *as_service("api", f"--port={port}"), *APPS, "http", port)


def deploy(box: Sandbox, m1: Host, m2: Host, isolate: list[str]) -> Callers:
    m1.start("echo", *as_service("echo", "--port=7001", *isolate), *APPS, "tcp", 7001)
    m2.start("front", *as_service("front", "--port=8001", *isolate), *APPS, "http", 8001, "api.skein")
    callers, kinds = Callers(), ("api.skein", "keep-alive", "tcp")
    for it in (m1, m2):
        it.start("split", *as_service("split", "--port=8002", f"--label=version={it.name}"), *APPS, "http", 8002)
        callers.start(f"edge@{it.name}", box, (), it.address)
        callers.start(f"shared@{it.name}", it, as_service("client"), *kinds, "proxy", "split.skein")
        if isolate:
            callers.start(f"isolated@{it.name}", it, as_service("client", *isolate), *kinds, "front.skein")
    callers.wait_for_progress("at the start")
    callers.ignore_so_far()
    return callers


def hold_connection(node: Node) -> Process:
    pool = node.host.start("pool", *as_service("client"), *APPS, "hold")
    pool.wait_for("connected")
    return pool


def start_again(node: Node, drain: str) -> None:
    check(node.process.wait(TIMEOUT_SECONDS) == 0, f"{node.name} exited with {node.process.returncode}")
    node.flags[-1] = drain
    node.start().wait_until_ready()


def check_restarts(node: Node, callers: Callers) -> None:
    node.restart()
    callers.judge(f"a restart of {node.name}")

    pool = hold_connection(node)
    node.process.terminate()
    node.process.wait_for("stopping")
    for _ in range(3):
        callers.wait_for_progress(f"while {node.name} drains")
    check(node.is_running() and pool.poll() is None, "the drain did not wait for the idle connection")
    pool.stop()
    start_again(node, SHORT_DRAIN)
    callers.judge(f"a restart of {node.name} that waited for a connection")

    hold_connection(node)
    node.process.terminate()
    start_again(node, LONG_DRAIN)
    callers.judge(f"a restart of {node.name} that cut a connection")


def check_outage(node: Node, api: Process, callers: Callers) -> None:
    """Calls stop waiting for a Service that stays down."""
    api.stop()
    callers.start("late", node.host, as_service("client"), "api.skein")
    node.host.processes[-1].wait_for("status 503")
    passed("calls fail if no instance returns")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--shared-only", action="store_true", help="isolate no workload, as in release 0.2")
    options = parser.parse_args()
    with sandbox(isolated=True) as box:
        box.resolve_services()
        bridge = Bridge(box)
        server, agent = (Node(Machine(bridge, it), "--workers=2", LONG_DRAIN, supervised=True) for it in (1, 2))
        Mesh([server], [agent]).init()
        eventually("the config is applied", lambda: server.apply(CONFIG, "--wait"))
        api = start_api(agent.host, 8000)
        callers = deploy(box, server.host, agent.host, [] if options.shared_only else ["--isolate"])
        for node in [agent, server] * options.rounds:
            check_restarts(node, callers)

        api.stop()
        api = start_api(agent.host, 8003)
        callers.judge("replacing the only instance")

        # Without a descriptor store, only an isolated workload's socket outlasts its node.
        callers.stop("edge@m2")
        callers.stop("shared@m2")
        check_equal("the agent's exit code", agent.stop(), 0)
        agent.store.clear()
        agent.store, agent.supervised = None, False
        agent.start().wait_until_ready()
        for _ in range(options.rounds):
            callers.wait_for_progress("without a descriptor store")
            agent.restart()
            callers.judge("a restart without a descriptor store")
        check_outage(server, api, callers)


if __name__ == "__main__":
    main()
