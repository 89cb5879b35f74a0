#!/usr/bin/env python3
# tier: long
# area: operations services
# summary: One mesh in three sites and an office, with delay, loss and NAT
# needs: root ip unshare nsenter nft curl /dev/net/tun
# takes: 6m
# timeout: 20m
"""Follows docs/operate/sites.md, and then takes away instances and sites. It continues after a failure."""

import contextlib
import json
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.checks import Failure, check, check_equal, passed, until
from harness.hosts import Process
from harness.manual import code_blocks
from harness.paths import ROOT
from harness.sandbox import Sandbox, sandbox
from network import SUBNETS, WITHOUT_HAIRPINNING, Network, SiteMachine

GUIDE, PORTS = "operate/sites.md", "start/init-and-join.md"
SERVERS, AGENTS, OFFICE = ("east1", "west1", "north1"), ("east2", "west2"), "office1"
NODES = (*SERVERS, *AGENTS, OFFICE)
INSTANCES = ("east1", "east2", "west2")
TOKEN = re.compile(r"skein1_[\w-]+")
FAILOVER_SECONDS = 5
# Longer than the lease of a node's instances.
LONG_OUTAGE_SECONDS = 130
# The calls of eight seconds: one attempt to register, and the longest back-off.
SPILLED_CALLS_MAX = 32
WAIT_SECONDS = 40

failures: list[str] = []


@contextlib.contextmanager
def expect(goal: str) -> Iterator[None]:
    try:
        yield
        passed(goal)
    except (Failure, subprocess.TimeoutExpired) as error:
        failures.append(goal)
        print(f"not ok: {goal}: {error}", flush=True)


def open_ports(name: str) -> set[tuple[str, int]]:
    """The ports of the table that the guide links to. The guide opens the service port on all nodes."""
    rows = re.findall(r"(?m)^\| (\d+) \| (TCP|UDP) \| .+? \| (.+?) \|", (ROOT / "docs" / PORTS).read_text())
    check(rows, f"{PORTS} has no table of ports")
    groups = {"servers": SERVERS, "all nodes": SERVERS + AGENTS, "nodes that run instances": SERVERS + AGENTS}
    return {(protocol, int(port)) for port, protocol, group in rows if name in groups[group]}


class Deployment:
    """The guide's mesh, with a caller on each machine."""

    def __init__(self, box: Sandbox) -> None:
        self.machines = {name: SiteMachine(box, name, open_ports(name)) for name in NODES}
        self.network = Network(list(self.machines.values()))
        self.first = self.machines[SERVERS[0]]
        self.processes: dict[tuple[str, str], Process] = {}
        self.commands: dict[str, str] = {}
        self.tokens: dict[str, str] = {}
        apps = f"{sys.executable} {Path(__file__).with_name('apps.py').resolve()}"
        blocks = code_blocks(GUIDE, {"./api-server": f"{apps} api", "./web-server": f"{apps} web"})
        hairpin, servers, agents, config, workloads, *_ = blocks
        for name in nodes_of(WITHOUT_HAIRPINNING):
            self.machines[name].run("sh", "-ec", hairpin)
        for line in (servers + agents).splitlines():
            self.follow(*line.split("$ ", 1))
        with expect("the config reaches every node"):
            self.first.run("sh", "-ec", config)
        self.commands["api"], self.commands["web"] = workloads.splitlines()
        for name in NODES:
            self.start_workloads(name)

    def follow(self, name: str, command: str) -> None:
        if "token create" in command:
            self.tokens["AGENT_TOKEN"] = TOKEN.findall(self.machines[name].run("sh", "-c", command))[0]
            return
        self.commands[name] = command
        node = self.start(name, name)
        ready = "curl", "--fail", "--insecure", "https://127.0.0.1:9901/ready"
        until(f"{name} is ready", lambda: node.poll() is not None or self.machines[name].run(*ready))
        check(node.poll() is None, f"{name} did not start")
        if not self.tokens:
            self.tokens["SERVER_TOKEN"] = until("init prints a token", lambda: TOKEN.findall(node.output()))[0]
            with expect("commands reach a lone server behind NAT from its own machine"):
                self.first.skein("status")

    def start(self, name: str, program: str) -> Process:
        """Starts `api`, `web`, or the node, which has the name of its machine."""
        process = self.machines[name].start(program, "sh", "-c", f"exec {self.commands[program]}", env=self.tokens)
        self.processes[name, program] = process
        return process

    def start_workloads(self, name: str) -> None:
        for program in ("api", "web") if name in INSTANCES else ("web",):
            self.start(name, program)

    def report(self, command: str) -> dict:
        done = self.first.attempt("skein", command, "-o", "json")
        check(done.stdout, done.stderr)
        return json.loads(done.stdout)

    def leader(self) -> str:
        def leaders() -> list[str]:
            return [it["name"] for it in self.report("status")["nodes"] if it["role"] == "leader"]

        return until("there is a leader", leaders)[0]

    def is_whole(self) -> bool:
        status = self.report("status")
        states = {it["name"]: it["state"] for it in status["nodes"]}
        check_equal("the nodes", states, dict.fromkeys(NODES, "SYNCED"))
        return status["failure_tolerance"] == 1

    def calls(self, caller: str, since: float) -> Counter[str]:
        """The instances that served the calls that have started since then, and the errors."""
        lines = self.processes[caller, "web"].output().splitlines()
        return Counter(result for start, result in map(json.loads, lines) if start >= since)

    def check_calls(self, routes: dict[str, set[str]], since: float) -> None:
        found = {caller: self.calls(caller, since) for caller in routes}
        wrong = {caller: dict(it) for caller, it in found.items() if not it or not set(it) <= routes[caller]}
        check(not wrong, f"by caller, the results are {wrong}")

    def await_instances(self) -> None:
        since = time.monotonic()
        until("the office calls all instances", lambda: set(INSTANCES) <= set(self.calls(OFFICE, since)), WAIT_SECONDS)

    def await_calls(self, routes: dict[str, set[str]]) -> None:
        """Waits until the calls of six seconds, which is longer than their timeout, have taken these routes."""
        start = time.monotonic()

        def have_settled() -> bool:
            since = time.monotonic() - 6
            self.check_calls(routes, since)
            return since > start

        until("the calls settle", have_settled, WAIT_SECONDS)


def nodes_of(site: str) -> set[str]:
    return {it for it in NODES if it.startswith(site)}


def routes_among(nodes: set[str], unhealthy: tuple[str, ...] = ()) -> dict[str, set[str]]:
    """The instances that each of these nodes should call."""
    healthy = nodes & set(INSTANCES) - set(unhealthy)
    return {it: healthy & nodes_of(it[:-1]) or healthy for it in sorted(nodes) if healthy}


def check_survival(mesh: Deployment, needed: set[str]) -> None:
    """`needed` are the sites without which `api` has no instance."""

    def agree() -> bool:
        sites = mesh.report("status").get("sites", [])
        found = {it["zone"]: (it["quorum_survives"], bool(it["lost_services"])) for it in sites}
        check_equal("the sites", found, {it: (True, it in needed) for it in SUBNETS})
        findings = [it for it in mesh.report("doctor")["findings"] if it["check"] == "sites"]
        warnings = " ".join(it["message"] for it in findings if it["outcome"] != "ok")
        check_equal("the sites in doctor's warnings", {it for it in SUBNETS if it in warnings}, needed)
        return bool(findings)

    with expect(f"status and doctor report that the mesh depends on {', '.join(needed) or 'no single site'}"):
        until("they do", agree, WAIT_SECONDS)


def check_locality(mesh: Deployment) -> None:
    for goal, unhealthy in (
        ("calls stay in their site, and the office calls the others", ()),
        ("calls stay in a site that has one healthy instance of two", ("east1",)),
        ("calls spill over from a site that has none", ("east1", "east2")),
        ("calls return", ()),
    ):
        markers = [mesh.machines[it].write("unhealthy", "") for it in unhealthy]
        with expect(goal):
            mesh.await_calls(routes_among(set(NODES), unhealthy))
        if set(unhealthy) == nodes_of("east"):
            check_survival(mesh, {"west"})
        for marker in markers:
            marker.unlink()
    check_survival(mesh, set())
    with expect("explain reports that calls stay in their site"):
        explanation = mesh.first.skein("explain", "http://api.skein/")
        check("calls stay in the zone" in explanation, explanation)


def check_office(mesh: Deployment) -> None:
    office = mesh.machines[OFFICE]
    # Only the client port is cut off, because the office's calls to an instance on the leader must not fail.
    to_leader = f"to {mesh.machines[mesh.leader()].public} ipproto tcp dport 2379 unreachable"
    office.ip(f"rule add {to_leader}")
    since, instance = time.monotonic(), mesh.start(OFFICE, "api")
    with expect("an instance registers through a follower"):
        until("it is listed", lambda: OFFICE in mesh.first.skein("services", "api"), WAIT_SECONDS)
    office.ip(f"rule delete {to_leader}")
    with expect("the office calls its own instance, and no other site does"):
        mesh.await_calls({OFFICE: {OFFICE}})
        time.sleep(6)
        mesh.check_calls(routes_among(set(NODES) - {OFFICE}), since)

    def warns() -> bool:
        row = next(it for it in mesh.report("status")["nodes"] if it["name"] == OFFICE)
        return any(it["subject"] == "inbound" for it in row["warnings"])

    with expect("status reports why nothing is routed to the office"):
        until("it has a warning", warns, WAIT_SECONDS)
    instance.stop()
    with expect("the office calls the other sites again"):
        mesh.await_calls(routes_among(set(NODES)))


def check_last_resort(mesh: Deployment) -> None:
    mesh.start(OFFICE, "api")
    for name in INSTANCES:
        mesh.machines[name].write("unhealthy", "")

    def is_excluded() -> bool:
        verdicts = re.findall(r'"verdict": "(\w+)"', mesh.first.skein("explain", "http://api.skein/", "-o", "json"))
        check_equal("the verdicts", verdicts, ["unhealthy"] * (len(INSTANCES) + 1))
        return "UNREACHABLE" in mesh.first.skein("services", "api")

    with expect("nothing is routed to the office even if it has the last instance"):
        until("it is excluded", is_excluded, WAIT_SECONDS)


def check_rollout(mesh: Deployment) -> None:
    policy = "{kind: RolloutPolicy, stages: [{nodes: [office1]}], bake: 2s, traffic_timeout: 2s, watch: 0s}"
    change = "{kind: Service, name: api, probe: {http: /health, every: 1s}, instance_wait: 11s}"
    with expect("a roll-out starts in the office, and completes"):
        mesh.first.skein("apply", "--wait", "-f", "-", stdin=policy)
        mesh.first.skein("apply", "--rollout", "-f", "-", stdin=change)
        stage = json.loads(mesh.first.skein("rollout", "status", "-o", "json"))["rollout"]["stages"][0]
        check_equal("the first stage", (stage["nodes"], stage["state"]), ([OFFICE], "passed"))
        until("the mesh is whole", mesh.is_whole, WAIT_SECONDS)


def check_doctor(mesh: Deployment) -> None:
    def passes() -> bool:
        for it in mesh.report("doctor")["findings"]:
            # Syncs depend on how busy the machine is.
            check(it["outcome"] != "failure" or it["check"] == "fsync", str(it))
            if it["check"] == "links" and it["outcome"] != "ok":
                check(re.search(r"--election-timeout\D+\d", it["remedy"]), str(it))
        return True

    with expect("doctor passes, and the timeouts suit the links or it names the value"):
        until("it does", passes, WAIT_SECONDS)


def seconds_until_write(machine: SiteMachine, since: float) -> float:
    """Starts a write every half second, so that the result does not depend on one client's timeout."""

    def write() -> float | None:
        done = machine.attempt("skein", "put", "/written-by", machine.name)
        return time.monotonic() if done.returncode == 0 else None

    with ThreadPoolExecutor(2 * WAIT_SECONDS) as pool:
        writes = []
        while not (ends := [it.result() for it in writes if it.done() and it.result()]):
            check(time.monotonic() < since + WAIT_SECONDS, "no write succeeds")
            writes.append(pool.submit(write))
            time.sleep(0.5)
    return min(ends) - since


def check_outage(mesh: Deployment, site: str, seconds: int) -> None:
    """Drops a site's packets. To the other sites, that is the same as its loss."""
    inside, outside = nodes_of(site), set(NODES) - nodes_of(site)
    print(f"cutting off {site}; the leader is {mesh.leader()}", flush=True)
    mesh.network.cut_off, since = site, time.monotonic()
    server = mesh.machines[next(it for it in SERVERS if it in outside)]
    with expect(f"without {site}, writes succeed within {FAILOVER_SECONDS} s"):
        elapsed = seconds_until_write(server, since)
        print(f"the first write ended after {elapsed:.1f} s", flush=True)
        check(elapsed <= FAILOVER_SECONDS, "too late")
    with expect(f"without {site}, the config can change"):
        server.skein("apply", "-f", "-", stdin=f"{{kind: Service, name: without-{site}}}")
    time.sleep(max(0, since + seconds - time.monotonic()))
    with expect(f"without {site}, all calls succeed after {FAILOVER_SECONDS} s"):
        mesh.check_calls(routes_among(outside), since + FAILOVER_SECONDS)
    if routes_among(inside):
        with expect(f"{site} serves all its own calls"):
            mesh.check_calls(routes_among(inside), since)
        with expect(f"{site} serves its own calls after its nodes restart"):
            for name in inside:
                mesh.processes[name, name].kill()
                mesh.start(name, name)
            mesh.await_calls(routes_among(inside))
    mesh.network.cut_off, since = None, time.monotonic()
    with expect(f"{site} rejoins, and the other sites call it again"):
        until("the mesh is whole", mesh.is_whole, WAIT_SECONDS)
        mesh.await_instances()
        mesh.await_calls(routes_among(set(NODES)))
    routes = {it: to for it, to in routes_among(set(NODES)).items() if it in outside or routes_among(inside)}
    with expect(f"no call fails while {site} rejoins, and calls stay in their sites"):
        # Expired instances register again, and their site's calls spill over until then.
        for caller in inside if seconds == LONG_OUTAGE_SECONDS else ():
            spilled = sum(count for to, count in mesh.calls(caller, since).items() if to not in inside)
            print(f"{spilled} calls of {caller} spilled over", flush=True)
            check(spilled <= SPILLED_CALLS_MAX, "too many")
            routes[caller] = set(INSTANCES)
        mesh.check_calls(routes, since)


def main() -> None:
    with sandbox(isolated=True) as box:
        mesh = Deployment(box)
        with expect("a zone and an address on each machine make a mesh"):
            until("the mesh is whole", mesh.is_whole, WAIT_SECONDS)
        with expect("every instance registers"):
            mesh.await_instances()
        leader, since = mesh.leader(), time.monotonic()
        check_locality(mesh)
        check_doctor(mesh)
        check_office(mesh)
        check_rollout(mesh)
        with expect("no call has failed so far"):
            mesh.check_calls({it: {*INSTANCES, it} for it in NODES}, since)
        with expect("the links cause no election"):
            check_equal("the leader", mesh.leader(), leader)
        for server in sorted(SERVERS, key=lambda it: it != leader):
            site = server[:-1]
            check_outage(mesh, site, LONG_OUTAGE_SECONDS if site == "east" else 3 * FAILOVER_SECONDS)
        check_last_resort(mesh)
        with expect("no datagram exceeds the MTU"):
            check_equal("fragments", mesh.network.fragments, 0)
        check(not failures, "expected that " + "; ".join(failures))


if __name__ == "__main__":
    main()
