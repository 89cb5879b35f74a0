#!/usr/bin/env python3
# tier: long
# area: xds
# summary: Envoy and gRPC lose no request while the config changes and their xDS server is killed
# needs: ip unshare curl envoy openssl python:grpc
# takes: 1m
"""Drives real Envoys and a proxyless gRPC client by xDS: tests/system/run xds-clients [guide] [plaintext] [secure]

`guide` runs the commands of docs/migrate/xds.md as printed. `plaintext` and `secure` each start three servers, an Envoy
for each protocol variant and a gRPC client. No request may fail while the config changes and each client's server is
killed. `plaintext` adds NACKs and a restart of all servers, and `secure` adds secrets.
"""

import functools
import http.client
import json
import re
import socket
import ssl
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from harness.certificates import make_certificate
from harness.checks import TIMEOUT_SECONDS, TRANSIENT_ERRORS, Failure, Fatal, check, passed, until
from harness.client import request
from harness.envoy import start_envoy
from harness.hosts import Host, Process
from harness.meshes import Mesh
from harness.nodes import DEFAULT_PORTS, LoopbackNode
from harness.paths import ROOT
from harness.sandbox import sandbox
from harness.traffic import Traffic
from harness.upstreams import Upstream

GUIDE = ROOT / "docs/migrate/xds.md"
NODES = {"n1": "127.0.0.11", "n2": "127.0.0.12", "n3": "127.0.0.13"}
ENVOYS = {"sotw": "127.0.0.21", "delta": "127.0.0.22"}
# Resolves to all nodes.
XDS_HOST = "xds.test"
# Each upstream responds with its name. Its gRPC port is 1,000 higher.
UPSTREAMS = {"a": 8001, "b": 8002, "c": 8003}
PAUSE_SECONDS = 0.005

Resource = dict[str, Any]


def serve_grpc(name: str, port: int) -> grpc.Server:
    method = grpc.unary_unary_rpc_method_handler(lambda _request, _context: name.encode())
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("test.Shop", {"Name": method})])
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    return server


def call_forever(target: str) -> None:
    """The gRPC client, which needs its own process because a process reads one bootstrap. Prints each outcome."""
    call = grpc.insecure_channel(target).unary_unary("/test.Shop/Name")
    while True:
        try:
            print(call(b"", timeout=TIMEOUT_SECONDS).decode(), flush=True)
        except grpc.RpcError as error:
            print(f"failed: {error.code()} {error.details()!r}", flush=True)
        time.sleep(PAUSE_SECONDS)


def start_grpc_client(host: Host, setup: str, target: str) -> Process:
    return host.start("grpc", "sh", "-ec", f'{setup}\nexec "$@"', "sh", sys.executable, __file__, "--call", target)


def complete_lines(process: Process) -> list[str]:
    return process.output().split("\n")[:-1]


def check_guide(host: Host) -> None:
    blocks = re.findall(r"```\w+\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    start_node, config, run_envoy, inspect, grpc_setup, *_ = blocks
    host.start("node", "sh", "-ec", start_node)
    until("the node is ready", lambda: request("http://127.0.0.1:9901/ready").status == 200)
    host.write("shop.yaml", config)
    application = Upstream("the application", port=8000)
    # Hot restart uses shared memory, which the network namespace does not separate from other Envoys.
    alias = 'envoy() { command envoy --disable-hot-restart --concurrency 1 "$@"; }'
    envoy = host.start("envoy", "sh", "-ec", f"{alias}\n{run_envoy}")
    until("Envoy serves", lambda: re.search("the application.*edge", host.run("sh", "-ec", inspect), re.DOTALL))
    application.close()

    envoy.kill()
    grpc_application = serve_grpc("the gRPC application", 8000)
    client = start_grpc_client(host, grpc_setup, "xds:///shop.example.com")
    outcome = until("the gRPC client has called", lambda: complete_lines(client))[0]
    check(outcome == "the gRPC application", f"the gRPC call {outcome}")
    grpc_application.stop(None)


def send(connection: http.client.HTTPConnection) -> str:
    """Returns the name of the upstream that responded."""
    try:
        connection.request("GET", "/", headers={"host": "web.test"})
        response = connection.getresponse()
        body = response.read().decode()
    except TRANSIENT_ERRORS:
        connection.close()
        raise
    check(response.status == 200, f"{response.status} {body}")
    return body


def listener(name: str, envoy: str, port: int, **fields: object) -> Resource:
    bind = f"{ENVOYS[envoy]}:{port}"
    return {"kind": "Listener", "name": name, "bind": bind, "protocol": "http", "nodes": {"proxy": envoy}, **fields}


class Fleet:
    """Three servers, and the clients that they drive."""

    def __init__(self, host: Host, is_secure: bool) -> None:
        self.host, self.is_secure = host, is_secure
        self.traffic: dict[str, Traffic] = {}
        ports = DEFAULT_PORTS | {"xds": 18000}
        flags = ["--workers=1", *([f"--advertise-xds-addr={XDS_HOST}:18000"] if is_secure else [])]
        self.nodes = {name: LoopbackNode(host, name, ip, *flags, ports=ports) for name, ip in NODES.items()}
        self.mesh = Mesh(list(self.nodes.values()))
        # What the config consists of.
        self.generation, self.upstream = 0, "a"
        self.cluster_fields: Resource = {}
        self.listener_fields: Resource = {}
        self.extra: list[Resource] = []

    def skein(self, *arguments: str, stdin: str = "") -> str:
        return self.mesh.server().skein(*arguments, stdin=stdin)

    def start_nodes(self) -> None:
        (self.mesh.init if self.is_secure else self.mesh.bootstrap)()
        self.wait_for_nodes()

    def wait_for_nodes(self) -> None:
        self.mesh.wait_until_ready().wait_for_voters()

    def start_clients(self) -> None:
        for name, ip in ENVOYS.items():
            flags = ["--name", name, "--label", f"proxy={name}", "--admin", f"{ip}:9000"]
            bootstrap = self.skein("xds", "bootstrap", *flags, *(["--delta"] if name == "delta" else []))
            config = self.host.write(f"{name}.yaml", bootstrap)
            start_envoy(self.host, name, config, "--drain-time-s", "3", admin=f"{ip}:9000")
            connection = http.client.HTTPConnection(ip, 8080, timeout=TIMEOUT_SECONDS)
            self.traffic[name] = Traffic(f"requests through {name}", functools.partial(send, connection), PAUSE_SECONDS)
        flags = ["--name=grpc", "--label=proxy=grpc", "--credentials-dir=grpc" if self.is_secure else "--ipv4-target"]
        self.host.write("grpc.json", self.skein("xds", "bootstrap", "--grpc", *flags))
        self.grpc = start_grpc_client(self.host, "export GRPC_XDS_BOOTSTRAP=grpc.json", "xds:///rpc.test")

    def config(self) -> str:
        resources = [listener(name, name, 8080, **self.listener_fields) for name in ENVOYS] + self.extra
        resources.append({**listener("grpc", "sotw", 8082), "nodes": {"proxy": "grpc"}})
        for name, offset, version in [("web", 0, "h1"), ("rpc", 1000, "h2")]:
            cluster = f"{name}-{self.generation}"
            endpoints = [f"127.0.0.1:{UPSTREAMS[self.upstream] + offset}"]
            fields = self.cluster_fields if name == "web" else {}
            resources += [
                {"kind": "VirtualHost", "name": name, "domains": [f"{name}.test"], "routes": [{"to": cluster}]},
                {"kind": "Cluster", "name": cluster, "endpoints": endpoints, "http": version, **fields},
            ]
        return "\n---\n".join(map(json.dumps, resources))

    def apply(self, *flags: str) -> None:
        self.skein("apply", "-f", "-", "--owner", "test", "--prune", "--accept-impact", *flags, stdin=self.config())

    def switch(self, is_new_cluster: bool) -> None:
        """Moves all traffic to the next upstream. A new cluster replaces the old one in the same apply."""
        names = list(UPSTREAMS)
        self.upstream = names[(names.index(self.upstream) + 1) % len(names)]
        self.generation += is_new_cluster
        self.apply()

    def all_outcomes(self) -> dict[str, list[str]]:
        envoys = {name: [it.error or it.result for it in traffic.outcomes] for name, traffic in self.traffic.items()}
        return {**envoys, "grpc": complete_lines(self.grpc)}

    def follow(self, what: str) -> None:
        """Waits until every client uses the current upstream, and fails if any request has failed."""
        before = {name: len(outcomes) for name, outcomes in self.all_outcomes().items()}

        def has_followed(name: str) -> bool:
            outcomes = self.all_outcomes()[name]
            failed = [outcome for outcome in outcomes if outcome not in UPSTREAMS]
            if failed:
                raise Fatal(f"{name} lost {len(failed)} requests by the time of {what}: {failed[:3]}")
            return self.upstream in outcomes[before[name] :]

        for name in before:
            until(f"{name} follows {what}", lambda name=name: has_followed(name))
        passed(what)

    def report(self) -> Any:
        return json.loads(self.skein("xds", "clients", "-o", "json"))

    def clients(self) -> dict[str, Any]:
        return {client["id"]: client for client in self.report()["clients"]}

    def rejecting(self, resource_type: str) -> set[str]:
        clients = self.clients().items()
        return {name for name, it in clients if any(nack["resource_type"] == resource_type for nack in it["nacks"])}

    def wait_for_acks(self) -> None:
        def have_accepted() -> bool:
            clients = self.clients().values()
            revisions = {client["config_revision"] for client in clients}
            return len(clients) == 3 and len(revisions) == 1 and not any(client["nacks"] for client in clients)

        until("all clients have accepted one revision", have_accepted)


def check_changes(fleet: Fleet) -> None:
    fleet.start_nodes()
    fleet.apply()
    fleet.start_clients()
    fleet.follow("the first config")
    protocols = {name: client["protocol"] for name, client in fleet.clients().items()}
    check(protocols == {"sotw": "sotw", "delta": "delta", "grpc": "sotw"}, f"the clients are {protocols}")
    fleet.switch(is_new_cluster=False)
    fleet.follow("a changed endpoint")
    fleet.cluster_fields = {"connect_timeout": "7s"}
    fleet.switch(is_new_cluster=False)
    fleet.follow("a changed cluster")
    fleet.switch(is_new_cluster=True)
    fleet.follow("a replaced cluster")
    fleet.listener_fields = {"filters": [{"authorize": {"allow": [{"client_ips": ["127.0.0.0/8"]}]}}]}
    fleet.switch(is_new_cluster=True)
    fleet.follow("a new filter on the listener")
    for _ in range(len(UPSTREAMS) + 1):
        fleet.switch(is_new_cluster=True)
    fleet.follow("a burst of changes")


def check_failover(fleet: Fleet) -> None:
    """The config changes right after the kill, so a client usually reconnects to a server that is ahead of it."""
    remaining = {*ENVOYS, "grpc"}
    while remaining:
        fleet.wait_for_acks()
        servers = {name: client["node"] for name, client in fleet.clients().items()}
        victim = servers[min(remaining)]
        orphans = {name for name, server in servers.items() if server == victim}
        fleet.nodes[victim].kill()
        fleet.switch(is_new_cluster=True)
        fleet.follow(f"a change after killing the server of {', '.join(sorted(orphans))}")
        fleet.nodes[victim].start()
        fleet.wait_for_nodes()
        remaining -= orphans


def check_missed_version(fleet: Fleet) -> None:
    """The clients reconnect to a server that has never run their config, and whose own lacks their clusters."""
    fleet.wait_for_acks()
    for node in fleet.nodes.values():
        node.kill()
    # Clients do not know the first port, so they miss the change.
    for port in [18001, 18000]:
        for node in fleet.nodes.values():
            node.ports["xds"] = port
            node.start()
        fleet.wait_for_nodes()
        if port == 18001:
            fleet.switch(is_new_cluster=True)
            fleet.apply("--wait")
            for node in fleet.nodes.values():
                node.stop()
    fleet.follow("a change that preceded a restart of all servers")


def check_removal(fleet: Fleet) -> None:
    def generations(ip: str) -> set[str]:
        return set(re.findall(r"web-(\d+)::", request(f"http://{ip}:9000/clusters").text))

    for name, ip in ENVOYS.items():
        until(f"{name} has only the current cluster", lambda ip=ip: generations(ip) == {str(fleet.generation)})
    fleet.follow("the removal of unused clusters")


def check_nacks(fleet: Fleet) -> None:
    fleet.skein("apply", "-f", "-", stdin="kind: RolloutPolicy\nbake: 2s\nmin_requests: 0\n")
    with socket.create_server((ENVOYS["sotw"], 8081)), socket.create_server((ENVOYS["delta"], 8081)):
        fleet.extra = [listener(f"{name}-taken", name, 8081) for name in ENVOYS]
        try:
            fleet.apply("--rollout")
            raise Fatal("a roll-out succeeded although Envoy rejects it")
        except Failure as error:
            check("Address already in use" in str(error), f"the roll-out failed without Envoy's error: {error}")
        fleet.wait_for_acks()
        fleet.follow("a roll-out that a NACK reverts")
        fleet.switch(is_new_cluster=True)
        until("both Envoys reject their listener", lambda: fleet.rejecting("listener") == set(ENVOYS))
        fleet.follow("a change beside a rejected listener")
    fleet.extra = []
    fleet.apply()
    fleet.wait_for_acks()

    # Only Envoy reads this file. It rejects the cluster, and must keep the route to the old one.
    working = fleet.cluster_fields
    fleet.cluster_fields = {"tls": {"sni": "web.test", "trusted_ca": "/missing/ca.pem"}}
    fleet.generation += 1
    fleet.apply()
    until("both Envoys reject their cluster", lambda: fleet.rejecting("cluster") == set(ENVOYS))
    fleet.follow("a rejected cluster")
    fleet.cluster_fields = working
    fleet.switch(is_new_cluster=False)
    fleet.follow("its fix")
    fleet.wait_for_acks()


def check_secrets(fleet: Fleet) -> None:
    def is_served(ip: str, certificate: str) -> bool:
        context = ssl.create_default_context(cadata=certificate)
        return request(f"https://{ip}:8443/", host="web.test", tls=context).status == 200

    for what in ["a certificate by SDS", "its renewal"]:
        certificate, key = (it.read_text() for it in make_certificate(fleet.host, "web.test", "DNS:web.test"))
        fleet.extra = [listener(f"{name}-tls", name, 8443, tls={"certificates": ["web"]}) for name in ENVOYS]
        fleet.extra.append({"kind": "Secret", "name": "web", "certificate_chain": certificate, "private_key": key})
        fleet.apply()
        until(f"Envoy serves {what}", lambda pem=certificate: all(is_served(ip, pem) for ip in ENVOYS.values()))
        fleet.follow(what)


def check_mesh(host: Host, is_secure: bool) -> None:
    fleet = Fleet(host, is_secure)
    check_changes(fleet)
    (check_secrets if is_secure else check_nacks)(fleet)
    check_failover(fleet)
    if not is_secure:
        check_missed_version(fleet)
        check_removal(fleet)
    for traffic in fleet.traffic.values():
        traffic.finish()
    passed(f"all {len(complete_lines(fleet.grpc))} gRPC calls succeeded")


CHECKS: dict[str, Callable[[Host], None]] = {
    "guide": check_guide,
    "plaintext": lambda host: check_mesh(host, is_secure=False),
    "secure": lambda host: check_mesh(host, is_secure=True),
}


def main() -> None:
    if len(sys.argv) == 3 and sys.argv[1] == "--call":
        call_forever(sys.argv[2])
    if not set(sys.argv[1:]) <= set(CHECKS):
        sys.exit(__doc__)
    with sandbox(isolated=True) as box:
        box.replace_file("/etc/hosts", "127.0.0.1 localhost\n" + "".join(f"{ip} {XDS_HOST}\n" for ip in NODES.values()))
        for name, port in UPSTREAMS.items():
            Upstream(name, port=port)
            box.cleanup.callback(serve_grpc(name, port + 1000).stop, None)
        for name in sys.argv[1:] or CHECKS:
            print(name)
            host = Host(name, box.home / name, box.environment)
            CHECKS[name](host)
            host.kill_all()


if __name__ == "__main__":
    main()
