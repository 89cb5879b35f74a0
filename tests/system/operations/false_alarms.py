#!/usr/bin/env python3
# tier: long
# area: operations
# summary: Growing, rolling restarts and refused writes raise no problem and no false event, on 2 GB too; shrinking does
# needs: root ip unshare nsenter
# takes: 1m
"""Does routine work on a mesh with default flags, and watches `skein doctor` and `skein events` throughout.

While a node restarts, it may be down or no voter yet, and the quorum may be at risk. Nothing else may be
reported.
"""

import json
import re
import time
from collections import Counter
from typing import Any

from harness.checks import check, check_equal, eventually, passed, until
from harness.machines import Bridge, Machine
from harness.memory import with_memory
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import sandbox
from harness.traffic import Traffic

# What Linux reports on a machine with 2 GB.
SMALL_MEMORY_BYTES = 1960 << 20
# These are true of a busy test machine.
OF_THE_MACHINE = {"slow-fsync", "slow-link"}
# The events of a restart, apart from those of problems.
OF_A_RESTART = re.compile(r"started|stopped|was elected .*|does not count as a voter: .*|counts as a voter again")


def problems(server: Node) -> set[str]:
    """Each as its code and its subject."""
    done = server.host.attempt(server.program, "doctor", "-o", "json", "--timeout=30s")
    check('"problems"' in done.stdout, f"doctor failed: {done.stdout}{done.stderr}")
    found = json.loads(done.stdout)["problems"]
    return {f"{it['code']} {it['subject']}" for it in found if it["code"] not in OF_THE_MACHINE}


def wait_for_problems(mesh: Mesh, goal: str, expected: set[str]) -> None:
    def check_all() -> bool:
        for server in mesh.servers:
            check_equal(f"the problems on {server.name}", problems(server), expected)
        return True

    eventually(goal, check_all)


def events(server: Node) -> list[Any]:
    rows: list[Any] = server.json("events", "--limit=1000")["events"]
    return rows


def grow(bridge: Bridge, first_number: int, memory_bytes: int | None) -> Mesh:
    nodes = [Node(Machine(bridge, first_number + n)) for n in range(4)]
    if memory_bytes:
        for node in nodes:
            node.program = with_memory(node.host, memory_bytes)
    mesh = Mesh(nodes[:2]).init()
    wait_for_problems(mesh, "a new mesh of two has no problem", set())
    mesh.servers.append(nodes[2].start("join", nodes[0].token("server")))
    mesh.agents.append(nodes[3].start("join", nodes[0].token("agent")))
    mesh.wait_until_ready().wait_for_voters()
    wait_for_problems(mesh, "three servers and an agent have no problem", set())
    voters = f"has the voters {','.join(it.name for it in mesh.servers)}"
    until("the last promotion is an event", lambda: voters in [it["message"] for it in events(nodes[0])])
    return mesh


def check_events(rows: list[Any], earlier: Counter[tuple[str, str]], node: Node, allowed: set[str]) -> None:
    """`earlier` counts the events before the restart, whose ids change when an observer forgets them."""
    for event in reversed(rows):
        subject, message = event["subject"], event["message"]
        if message == "started" and subject != node.name:
            check(node.name not in event["nodes"], f"{node.name} reports a start from before its own: {event}")
        earlier[subject, message] -= 1
        # A node renews its certificate soon after it starts.
        if earlier[subject, message] >= 0 or event["code"] in OF_THE_MACHINE or event["kind"] == "certificate":
            continue
        if event["code"]:
            check(f"{event['code']} {subject}" in allowed, f"a false problem: {event}")
        else:
            is_true = OF_A_RESTART.fullmatch(message) and (subject == node.name or event["kind"] == "election")
            check(is_true, f"a false event while {node.name} restarts: {event}")


def restart(mesh: Mesh, node: Node) -> None:
    observer = next(it for it in mesh.servers if it is not node)
    until(f"{node.name} can stop", lambda: observer.skein("doctor", f"--can-stop={node.name}", "--timeout=30s"))
    earlier = Counter((it["subject"], it["message"]) for it in events(observer))
    surveys = Traffic("surveys", lambda: problems(observer), 0.2)
    stopped_ms = time.time() * 1000
    node.restart()
    mesh.wait_until_synced()
    until("it knows every node", lambda: len(node.json("status")["nodes"]) == len(mesh.nodes))
    until("no problem remains", lambda: not problems(observer))
    surveys.finish()
    allowed = {f"node-down {node.name}"}
    if node in mesh.servers:
        # It runs before it has loaded its store and counts as a voter.
        allowed |= {"quorum-at-risk store", f"voter-unhealthy {node.name}"}
    seen = {problem for it in surveys.outcomes for problem in it.result}
    check_equal(f"further problems while {node.name} restarts", seen - allowed, set())

    def current_events() -> list[Any] | None:
        """The server caches the nodes' events for a few seconds."""
        rows = events(observer)
        starts = [it["time_ms"] for it in rows if (it["subject"], it["message"]) == (node.name, "started")]
        return rows if max(starts, default=0) >= stopped_ms else None

    check_events(until("its start is an event", current_events), earlier, node, allowed)
    passed(f"the restart of {node.name} raises no false problem or event")


def refuse_writes(mesh: Mesh) -> None:
    server = mesh.server()
    server.apply("{ kind: KeyPolicy, name: shop, prefix: shop/, max_size: 1KiB }", "--wait")
    for _ in range(20):
        done = server.host.attempt(server.program, "put", "shop/cart", "x" * 2000)
        check("max_size" in done.stderr, f"the write was not refused: {done.stdout}{done.stderr}")
    check_equal("the problems after refused writes", problems(server), set())
    passed("writes that a KeyPolicy refuses are no problem")


def shrink(mesh: Mesh) -> None:
    lost, at_risk = mesh.servers.pop(), {"quorum-at-risk store"}
    lost.kill()
    until(f"{lost.name} is removed", lambda: mesh.server().skein("member", "remove", lost.name))
    wait_for_problems(mesh, "a mesh that has shrunk to two voters has a problem", at_risk)
    for server in mesh.servers:
        server.restart()
    mesh.wait_until_synced()
    wait_for_problems(mesh, "it outlasts restarts", at_risk)
    eventually("doctor exits with 0, as in 0.5", lambda: mesh.server().skein("doctor", "--timeout=30s"))
    for server in mesh.servers:
        (server.data_dir / "three-voters").unlink()
    wait_for_problems(mesh, "it ends once the operator accepts two voters", set())


def main() -> None:
    with sandbox(isolated=True) as box:
        bridge = Bridge(box)
        for first_number, memory_bytes in ((1, SMALL_MEMORY_BYTES), (11, None)):
            print(f"== with {f'{memory_bytes >> 20} MiB' if memory_bytes else 'all the memory'}", flush=True)
            mesh = grow(bridge, first_number, memory_bytes)
            for node in mesh.nodes:
                restart(mesh, node)
            if not memory_bytes:
                refuse_writes(mesh)
                shrink(mesh)
            for node in mesh.nodes:
                node.kill()


if __name__ == "__main__":
    main()
