#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: Plugins in Go and AssemblyScript behave as in Envoy, with large bodies and garbage collections
# needs: ip unshare envoy openssl node node:assemblyscript=npm:assemblyscript@0.14
# needs: conda/go-nocgo/bin/go=conda:go-nocgo=1.24 node:@solo-io/proxy-runtime=npm:@solo-io/proxy-runtime@0.1.8
# takes: 4m
# timeout: 20m
# ruff: noqa: E501
"""Builds two plugins, and expects the same of them in Envoy and in Skein. Only Skein is asked to stop a loop."""

import ipaddress
import json
import shutil
import socket
import ssl
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.addresses import Ports
from harness.checks import check, check_equal, passed
from harness.client import Response, request
from harness.envoy import start_envoy
from harness.meshes import single_node
from harness.nodes import Node
from harness.paths import NODE_MODULES, TOOLS
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream

HERE = Path(__file__).resolve().parent
# Debian's Go, which another check installs and PATH prefers, cannot build plugins.
GO = TOOLS / "conda/go-nocgo/bin/go"
HOST = "plugins.test"
FORGED_CLIENT = "203.0.113.77"
# This version of the AssemblyScript SDK traps on an empty config.
CONFIG = "unused"
# Enough for several garbage collections.
REQUESTS = 2500
UPSTREAM_CONNECTION_FAILURE = 1 << 5


class Application(Handler):
    def do_GET(self) -> None:
        self.respond(200, f"{self.headers['x-result']}; {len(self.read_body())} bytes")

    do_POST = do_GET


class Proxy:
    """One TLS listener for each plugin."""

    def __init__(self, name: str, box: Sandbox) -> None:
        self.name, self.ports = name, Ports()
        self.tls = ssl.create_default_context(cafile=box.home / "cert.pem")

    def send(self, plugin: str, path: str = "/", body: str | None = None) -> Response:
        url, method = f"https://{self.ports.address(plugin)}{path}", "GET" if body is None else "POST"
        return request(url, method, body, host=HOST, headers={"x-forwarded-for": FORGED_CLIENT}, tls=self.tls)


def build(box: Sandbox) -> dict[str, Path]:
    go = {"GOOS": "wasip1", "GOARCH": "wasm", "GOTOOLCHAIN": "local", "GOCACHE": str(TOOLS / "go-cache")}
    box.run(GO, "build", "-buildmode=c-shared", "-o", "inspect.wasm", HERE / "inspect.go", env=go, seconds=600)
    shutil.copy(HERE / "measure.ts", box.home)
    (box.home / "node_modules").symlink_to(NODE_MODULES)
    compiler = NODE_MODULES / "assemblyscript/bin/asc"
    box.run("node", compiler, "measure.ts", "-b", "measure.wasm", "--use", "abort=abort_proc_exit", seconds=600)
    return {name: box.home / f"{name}.wasm" for name in ("inspect", "measure")}


def extension(name: str, message: str, **fields: object) -> dict[str, object]:
    config = {"@type": f"type.googleapis.com/envoy.extensions.{name}.v3.{message}", **fields}
    return {"name": f"envoy.{name}", "typed_config": config}


def address(port: int) -> dict[str, object]:
    return {"address": {"socket_address": {"address": "127.0.0.1", "port_value": port}}}


def run_envoy(box: Sandbox, modules: dict[str, Path], clusters: dict[str, int]) -> Proxy:
    proxy, listeners, upstreams = Proxy("Envoy", box), [], []
    routes = [
        {"match": {"prefix": "/down"}, "route": {"cluster": "down"}},
        {"name": "main", "match": {"prefix": "/"}, "route": {"cluster": "app"}},
    ]
    files = {"certificate_chain": {"filename": "cert.pem"}, "private_key": {"filename": "key.pem"}}
    tls = extension("transport_sockets.tls", "DownstreamTlsContext", common_tls_context={"tls_certificates": [files]})
    inspector = extension("filters.listener.tls_inspector", "TlsInspector")
    for name, module in modules.items():
        vm = {"runtime": "envoy.wasm.runtime.v8", "code": {"local": {"filename": str(module)}}}
        plugin = {"root_id": name, "vm_config": vm, "allow_on_headers_stop_iteration": True}
        plugin["configuration"] = {"@type": "type.googleapis.com/google.protobuf.StringValue", "value": CONFIG}
        wasm = extension("filters.http.wasm", "Wasm", config=plugin)
        manager = extension(
            "filters.network.http_connection_manager",
            "HttpConnectionManager",
            stat_prefix=name,
            use_remote_address=True,
            route_config={"virtual_hosts": [{"name": name, "domains": ["*"], "routes": routes}]},
            http_filters=[wasm, extension("filters.http.router", "Router")],
        )
        chain = {"filters": [manager], "transport_socket": tls}
        listeners.append({**address(proxy.ports[name]), "listener_filters": [inspector], "filter_chains": [chain]})
    for name, port in clusters.items():
        endpoints = [{"lb_endpoints": [{"endpoint": address(port)}]}]
        upstreams.append({"name": name, "load_assignment": {"cluster_name": name, "endpoints": endpoints}})
    resources = {"listeners": listeners, "clusters": upstreams}
    config = {"admin": address(proxy.ports["admin"]), "static_resources": resources}
    start_envoy(box, "envoy", box.write("envoy.json", json.dumps(config)), admin=proxy.ports.address("admin"))
    return proxy


def run_skein(box: Sandbox, modules: dict[str, Path], clusters: dict[str, int]) -> tuple[Proxy, Node]:
    proxy, node = Proxy("Skein", box), single_node(box, "--workers=1")
    routes = [{"match": {"path_prefix": "/down"}, "to": "down"}, {"name": "main", "to": "app", "timeout": "90s"}]
    resources: list[object] = [{"kind": "VirtualHost", "name": "all", "domains": ["*"], "routes": routes}]
    files = {"certificate_chain": str(box.home / "cert.pem"), "private_key": str(box.home / "key.pem")}
    for name, module in modules.items():
        node.skein("plugin", "add", name, module, "--timeout=80s")
        wasm = {"plugin": name, "root_id": name, "config": CONFIG, "pause_headers_only": True}
        listener = {"name": name, "bind": proxy.ports.address(name), "protocol": "http", "filters": [{"wasm": wasm}]}
        resources.append({"kind": "Listener", **listener, "tls": {"certificates": [files]}})
    for name, port in clusters.items():
        resources.append({"kind": "Cluster", "name": name, "endpoints": [f"127.0.0.1:{port}"]})
    node.apply("\n---\n".join(map(json.dumps, resources)), "--wait")
    return proxy, node


def check_headers(proxy: Proxy) -> None:
    first, second = proxy.send("inspect"), proxy.send("inspect", "/down")
    # For a client on loopback, Envoy appends another address of the machine.
    client = ipaddress.ip_address(first.text.partition(";")[0].split(",")[-1].strip())
    check(str(client) != FORGED_CLIENT, "the plugin saw a forged client")
    names = ["xds.route_name", "connection.requested_server_name", "connection.tls_version", "response.flags"]
    check_equal("the properties", [first.headers[name] for name in names], ["main", HOST, "TLSv1.3", "0"])
    check(int(second.headers["response.flags"]) & UPSTREAM_CONNECTION_FAILURE, f"wrong flags: {second.headers}")
    check(first.headers["connection.id"] != second.headers["connection.id"], "two connections have one id")
    for path in ["/a", "/" + "b" * 5000]:
        response, expected = proxy.send("measure", path), f"{path}; 0 bytes"
        check_equal("the response", (response.text, response.headers["x-size"]), (expected, str(len(expected))))
    passed(f"{proxy.name} supplies the client and the properties, and holds a response for its body")


def check_json(proxy: Proxy, items: int, requests: int) -> None:
    item = {"id": 12345, "name": "a product name", "price": 12.5, "tags": ["new", "red"], "available": False}
    body, seconds = json.dumps([item] * items), []
    for _ in range(requests):
        started = time.monotonic()
        check_equal("the response", proxy.send("inspect", body=body).text, f"{items} false; {len(body)} bytes")
        seconds.append(time.monotonic() - started)
    check_equal("the status for invalid JSON", proxy.send("inspect", body=body[:-1]).status, 400)
    median = 1000 * statistics.median(seconds)
    passed(f"{proxy.name} parses {len(body)} bytes of JSON {requests} times (median {median:.0f} ms)")


def check_loop(proxy: Proxy, node: Node) -> None:
    with ThreadPoolExecutor() as pool:
        looping = pool.submit(proxy.send, "inspect", "/loop")
        node.process.wait_for("looping")
        check_equal("the other requests", [proxy.send(name).status for name in ("measure", "inspect")], [200, 200])
        check(not looping.done(), "the other requests waited for the loop")
        check_equal("the status of the loop", looping.result().status, 503)
    check_equal("the next request", proxy.send("inspect", body="[]").text, "0 false; 2 bytes")
    passed("Skein serves other requests during a loop, and then fails only that request")


def main() -> None:
    with sandbox(isolated=True) as box:
        modules = build(box)
        subject = f"-subj /CN={HOST} -addext subjectAltName=DNS:{HOST}"
        box.run(*f"openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem {subject}".split())
        # Bound but not listening, so that connections are refused and no other program takes the port.
        down = box.cleanup.enter_context(socket.socket())
        down.bind(("127.0.0.1", 0))
        clusters = {"down": down.getsockname()[1], "app": Upstream(handler=Application).port}
        skein, node = run_skein(box, modules, clusters)
        for proxy in (run_envoy(box, modules, clusters), skein):
            check_headers(proxy)
            check_json(proxy, items=10, requests=REQUESTS)
            check_json(proxy, items=10_000, requests=3)
        check_loop(skein, node)


if __name__ == "__main__":
    main()
