#!/usr/bin/env python3
# tier: long
# area: xds
# summary: The gRPC libraries of Node, Go and Python route alike with the bootstrap and the config of a mesh
# needs: ip unshare node python:grpc grpcurl=conda:grpcurl node:@grpc/grpc-js-xds=npm:@grpc/grpc-js-xds@1.14
"""Proxyless gRPC from three implementations. grpcurl stands for grpc-go; xds-clients covers changes under load."""

import functools
import json
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from harness.checks import TIMEOUT_SECONDS, check_equal, eventually, passed
from harness.client import request
from harness.hosts import Host
from harness.meshes import Mesh
from harness.nodes import DEFAULT_PORTS, LoopbackNode
from harness.sandbox import sandbox

CONFIG = """
{ kind: Listener, name: rpc, bind: ":8080", protocol: http, nodes: [grpc], filters: [grpc_web: {}] }
---
kind: VirtualHost
name: shop
domains: [shop.test, "*.shop.test"]
routes:
  - { match: { path: /test.Shop/Guarded }, filters: [authorize: { allow: [client_ips: [127.0.0.0/8]] }], to: a }
  - { match: { path: /test.Shop/Direct }, respond: { status: 200 } }
  - { match: { headers: [{ name: x-user, regex: "bob|eve" }] }, to: b }
  - { match: { grpc: test.Shop/Split }, timeout: 60s, retry: { when: [unavailable] }, to: { b: 1, zones: 2 } }
  - { match: { grpc: test.Shop/Hashed }, to: hashed }
  - { match: { grpc: test.Shop/Zoned }, to: zones }
  - { match: { grpc: test.Shop }, to: DEFAULT }
---
{ kind: Cluster, name: a, http: h2, endpoints: [127.0.0.1:9001] }
---
{ kind: Cluster, name: b, http: h2, endpoints: [127.0.0.1:9002], outlier: {} }
---
{ kind: Cluster, name: hashed, http: h2, endpoints: [127.0.0.1:9003], balance: ip_hash }
---
kind: Cluster
name: zones
http: h2
endpoints: [{ address: 127.0.0.1:9002, zone: east, weight: 3 }, { address: 127.0.0.1:9001, priority: 1 }]
"""
METHODS = ["Name", "Guarded", "Direct", "Split", "Hashed", "Zoned"]
# The host, the method, the header x-user, and the upstream or the status.
CASES = [
    ("shop.test", "test.Shop/Name", "ann", "a"),
    ("eu.shop.test:8080", "test.Shop/Name", "ann", "a"),
    ("shop.test", "test.Shop/Name", "bob", "b"),
    ("shop.test", "test.Shop/Name", "bobby", "a"),
    *(("shop.test", f"test.Shop/{method}", "ann", "b") for method in ["Split", "Zoned"]),
    # With an endpoint that another cluster has connected to, grpc-js would never send this call.
    ("shop.test", "test.Shop/Hashed", "ann", "c"),
    *(("shop.test", f"test.{it}", "ann", "UNAVAILABLE") for it in ["Shop/Guarded", "Shop/Direct", "Unrouted/Name"]),
]

Client = Callable[[str, str, str], str]


def serve_grpc(name: str, port: int) -> grpc.Server:
    """Responds with its name in field 1."""
    method = grpc.unary_unary_rpc_method_handler(lambda *_: bytes([10, len(name)]) + name.encode())
    handler = grpc.method_handlers_generic_handler("test.Shop", dict.fromkeys(METHODS, method))
    server = grpc.server(ThreadPoolExecutor(2), [handler])
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    return server


def node_client(box: Host, bootstrap: Path, port: int) -> Client:
    script = Path(__file__).with_name("client.js")
    box.start("grpc-js", "node", script, port, env={"GRPC_XDS_BOOTSTRAP": str(bootstrap)}).wait_for("listening")
    return lambda host, method, user: request(f"http://127.0.0.1:{port}/{host}/{method}", headers={"x-user": user}).text


def go_client(box: Host, bootstrap: Path) -> Client:
    methods = "".join(f"rpc {name}(Text) returns (Text);" for name in METHODS)
    services = "".join(f"service {name} {{ {methods} }}" for name in ["Shop", "Unrouted"])
    box.write("shop.proto", f'syntax = "proto3"; package test; message Text {{ string value = 1; }} {services}')

    def call(host: str, method: str, user: str) -> str:
        flags = ["-plaintext", "-proto=shop.proto", "-connect-timeout=60", f"-H=x-user: {user}"]
        done = box.attempt("grpcurl", *flags, f"xds:///{host}", method, env={"GRPC_XDS_BOOTSTRAP": str(bootstrap)})
        if done.returncode:
            return "UNAVAILABLE" if "Code: Unavailable" in done.stderr else done.stderr
        return json.loads(done.stdout)["value"]

    return call


def python_client(bootstrap: Path) -> Client:
    os.environ["GRPC_XDS_BOOTSTRAP"] = str(bootstrap)
    channel = functools.cache(lambda host: grpc.insecure_channel(f"xds:///{host}"))

    def call(host: str, method: str, user: str) -> str:
        try:
            return channel(host).unary_unary(f"/{method}")(b"", TIMEOUT_SECONDS, [("x-user", user)])[2:].decode()
        except grpc.RpcError as error:
            return error.code().name

    return call


def server(box: Host, number: int) -> LoopbackNode:
    return LoopbackNode(box, f"n{number}", f"127.0.0.1{number}", "--workers=1", ports=DEFAULT_PORTS | {"xds": 18000})


def write_bootstrap(box: Host, mesh: Mesh, name: str, *flags: str) -> Path:
    return box.write(f"{name}.json", mesh.server().skein("xds", "bootstrap", "--grpc", *flags))


def check_routes(name: str, client: Client) -> None:
    for *call, expected in CASES:
        check_equal(f"{call} from {name}", client(*call), expected)
    passed(f"{name} routes {len(CASES)} calls")


def check_change(mesh: Mesh, upstream: str, clients: dict[str, Client]) -> None:
    mesh.server().apply(CONFIG.replace("DEFAULT", upstream), "--accept-impact")
    for name, client in clients.items():
        eventually(f"{name} follows a change", lambda client=client: client(*CASES[0][:3]) == upstream)


def main() -> None:
    with sandbox(isolated=True) as box:
        for name, port in {"a": 9001, "b": 9002, "c": 9003}.items():
            box.cleanup.callback(serve_grpc(name, port).stop, None)
        servers = [server(box, number) for number in [1, 2, 3]]
        mesh = Mesh(servers)
        mesh.bootstrap()
        mesh.wait_until_ready().wait_for_voters()
        mesh.server().apply(CONFIG.replace("DEFAULT", "a"), "--wait")
        plain = write_bootstrap(box, mesh, "plain")
        failing_over = node_client(box, write_bootstrap(box, mesh, "ipv4", "--ipv4-target", "--label=zone=east"), 7001)
        clients = {
            "Node": node_client(box, plain, 7000),
            "Node with --ipv4-target": failing_over,
            "Go": go_client(box, plain),
            "Python": python_client(plain),
        }
        for name, client in clients.items():
            check_routes(name, client)
        check_change(mesh, "b", clients)
        nacks = [nack for client in mesh.server().json("xds", "clients")["clients"] for nack in client["nacks"]]
        check_equal("the NACKs", nacks, [])
        servers[0].kill()
        check_change(mesh, "a", {"Node without its first server": failing_over})

        secure = Mesh([server(box, 4)])
        secure.init()
        secure.wait_until_ready().server().apply(CONFIG.replace("DEFAULT", "a"), "--wait")
        check_routes("Go with the built-in CA", go_client(box, write_bootstrap(box, secure, "secure")))


if __name__ == "__main__":
    main()
