#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: The example plugin behaves the same in Envoy and in Skein
# needs: ip unshare envoy
"""Gives a real Envoy and Skein the example plugin and the same requests, and fails if they behave differently."""

import http.client
import json
import re
import socket
import time
from dataclasses import dataclass, field

from harness.addresses import Ports
from harness.checks import TIMEOUT_SECONDS, check, until
from harness.client import request
from harness.envoy import start_envoy
from harness.hosts import Process
from harness.meshes import single_node
from harness.paths import ROOT
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream

MODULE = ROOT / "config-examples/plugins/showcase/showcase.wasm"
# One listener for each config of the plugin. Nothing listens at the endpoint of the cluster `down`.
CONFIGS = {
    "plain": "",
    "tour": "tag=blue auth_cluster=auth",
    "auth_down": "tag=red auth_cluster=down",
}
# The headers that the plugin reads or writes. The proxies differ in others, such as `server`.
REQUEST_HEADERS = ["x-name", "x-greeted", "x-token", "x-user"]
RESPONSE_HEADERS = ["x-showcase", "content-type"]


@dataclass(frozen=True)
class Case:
    """A request, and text that its outcome must contain, so that the proxies cannot agree on a failure."""

    name: str
    expected: str
    path: str = "/"
    listener: str = "tour"
    headers: dict[str, str] = field(default_factory=dict)
    # A list is sent in chunks.
    body: bytes | list[bytes] | None = None


CASES = [
    Case("sets a header", "x-greeted: ann", listener="plain", headers={"x-name": "ann"}),
    Case("reads a missing header", "x-greeted: anonymous", listener="plain"),
    Case("replaces a header", "x-greeted: anonymous", listener="plain", headers={"x-greeted": "forged"}),
    Case("copies a value that is not UTF-8", "x-greeted: \xe4", listener="plain", headers={"x-name": "\xe4"}),
    Case("sets a response header", "x-showcase: blue"),
    Case("passes a body through", "hello", body=b"hello"),
    Case("sends a local reply", "status 418", "/teapot"),
    Case("replies before the body", "status 418", "/teapot", body=b"tea"),
    Case("rewrites a request body", "HELLO", "/upper", body=b"hello"),
    Case("rewrites a chunked request body", "ONE TWO", "/upper", body=[b"one ", b"two"]),
    Case("rewrites a large request body", "AAAA", "/upper", body=b"a" * 200_000),
    Case("rewrites a buffered response body", "the [redacted] word", "/redact"),
    Case("reads properties", "request.query=a=1", "/properties?a=1"),
    Case("resumes after an HTTP call", "x-user: ann", "/private", headers={"x-token": "valid"}),
    Case("holds a body during an HTTP call", "kept", "/private", headers={"x-token": "valid"}, body=b"kept"),
    Case("replies after an HTTP call", "status 403", "/private", headers={"x-token": "expired"}),
    Case("handles a failed HTTP call", "status 403", "/private", listener="auth_down"),
    Case("writes shared data", "body 1", "/count"),
    Case("updates shared data", "body 2", "/count"),
]
METRIC = Case("counts requests in a metric", f"{sum(case.listener != 'plain' for case in CASES)} requests")


class Application(Handler):
    """The application and the auth service. It records each request in `seen`."""

    seen: list[str] = []

    def do_GET(self) -> None:
        headers = [f"{name}: {value}" for name in REQUEST_HEADERS for value in self.headers.get_all(name, [])]
        self.seen.extend([f"upstream {self.command} {self.path}", *headers, f"body {self.read_body()}"])
        is_check = self.path == "/check"
        self.send_response(401 if is_check and self.headers["x-token"] != "valid" else 200)
        parts = [b"ann\n"] if is_check else [b"the sec", b"ret word"]
        self.send_header("content-length", str(sum(map(len, parts))))
        self.end_headers()
        for part in parts:
            # Separate writes, so that the word usually spans two reads of the proxy.
            time.sleep(0.02)
            self.wfile.write(part)

    do_POST = do_GET


@dataclass(frozen=True)
class Proxy:
    listeners: Ports
    metrics_url: str
    process: Process


def envoy_address(port: int) -> dict[str, object]:
    return {"socket_address": {"address": "127.0.0.1", "port_value": port}}


def envoy_filter(name: str, message: str, **fields: object) -> dict[str, object]:
    config = {"@type": f"type.googleapis.com/envoy.extensions.filters.{name}.v3.{message}", **fields}
    return {"name": f"envoy.filters.{name}", "typed_config": config}


def envoy_listener(name: str, port: int) -> dict[str, object]:
    plugin = {
        "name": name,
        "vm_config": {"vm_id": name, "runtime": "envoy.wasm.runtime.v8", "code": {"local": {"filename": str(MODULE)}}},
        "configuration": {"@type": "type.googleapis.com/google.protobuf.StringValue", "value": CONFIGS[name]},
    }
    route = {"match": {"prefix": "/"}, "route": {"cluster": "app"}}
    manager = envoy_filter(
        "network.http_connection_manager",
        "HttpConnectionManager",
        stat_prefix=name,
        route_config={"virtual_hosts": [{"name": name, "domains": ["*"], "routes": [route]}]},
        http_filters=[envoy_filter("http.wasm", "Wasm", config=plugin), envoy_filter("http.router", "Router")],
    )
    return {"name": name, "address": envoy_address(port), "filter_chains": [{"filters": [manager]}]}


def envoy_cluster(name: str, port: int) -> dict[str, object]:
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": envoy_address(port)}}]}]
    return {"name": name, "load_assignment": {"cluster_name": name, "endpoints": endpoints}}


def run_envoy(box: Sandbox, clusters: dict[str, int]) -> Proxy:
    ports = Ports()
    resources = {
        "listeners": [envoy_listener(name, ports[name]) for name in CONFIGS],
        "clusters": [envoy_cluster(name, port) for name, port in clusters.items()],
    }
    admin = {"address": envoy_address(ports["admin"])}
    config = box.write("envoy.json", json.dumps({"admin": admin, "static_resources": resources}))
    process = start_envoy(box, "envoy", config, workers=2, admin=ports.address("admin"))
    return Proxy(ports, f"http://{ports.address('admin')}/stats/prometheus", process)


def skein_config(listeners: dict[str, int], clusters: dict[str, int]) -> str:
    resources: list[object] = [{"kind": "VirtualHost", "name": "all", "domains": ["*"], "routes": [{"to": "app"}]}]
    for name, port in listeners.items():
        wasm = {"plugin": "showcase"} | ({"config": CONFIGS[name]} if CONFIGS[name] else {})
        listener = {"name": name, "bind": f"127.0.0.1:{port}", "protocol": "http", "filters": [{"wasm": wasm}]}
        resources.append({"kind": "Listener", **listener})
    for name, port in clusters.items():
        resources.append({"kind": "Cluster", "name": name, "endpoints": [f"127.0.0.1:{port}"]})
    return "\n---\n".join(map(json.dumps, resources))


def run_skein(box: Sandbox, clusters: dict[str, int]) -> Proxy:
    node, ports = single_node(box, "--workers=2"), Ports()
    node.skein("plugin", "add", "showcase", MODULE, "--timeout=60s")
    node.apply(skein_config({name: ports[name] for name in CONFIGS}, clusters), "--wait")
    return Proxy(ports, f"http://{node.address('admin')}/metrics", node.process)


def exchange(proxy: Proxy, case: Case) -> list[str]:
    """What the upstream and the client see of one request."""
    Application.seen.clear()
    connection = http.client.HTTPConnection("127.0.0.1", proxy.listeners[case.listener], timeout=TIMEOUT_SECONDS)
    method = "GET" if case.body is None else "POST"
    connection.request(method, case.path, case.body, {"host": "example.test", **case.headers})
    client = f"127.0.0.1:{connection.sock.getsockname()[1]}"
    response = connection.getresponse()
    body = response.read().decode().replace(client, "CLIENT")
    headers = [f"{name}: {value}" for name in RESPONSE_HEADERS for value in response.headers.get_all(name, [])]
    return [*Application.seen, f"client status {response.status}", *headers, f"body {body}"]


def observe(proxy: Proxy) -> dict[str, list[str]]:
    """The outcome of each case, and the plugin's metric. Fails if its timer or its log do not work."""
    outcomes = {case.name: exchange(proxy, case) for case in CASES}
    samples = re.findall(r"^[^#\n]*showcase_requests.* (\S+)$", request(proxy.metrics_url).text, re.MULTILINE)
    outcomes[METRIC.name] = [f"{sum(map(float, samples)):.0f} requests"]
    ticks_url = f"http://{proxy.listeners.address('tour')}/ticks"
    ticks = int(request(ticks_url).text)
    until("the timer ticks", lambda: int(request(ticks_url).text) > ticks)
    until("the plugin's line is in the log", lambda: "refusing to brew coffee" in proxy.process.log())
    return outcomes


def compare(box: Sandbox) -> None:
    upstream = Upstream(handler=Application)
    # Bound but not listening, so that connections are refused and no other program takes the port.
    down = box.cleanup.enter_context(socket.socket())
    down.bind(("127.0.0.1", 0))
    clusters = {"app": upstream.port, "auth": upstream.port, "down": down.getsockname()[1]}
    in_envoy, in_skein = observe(run_envoy(box, clusters)), observe(run_skein(box, clusters))
    failures = 0
    for case in [*CASES, METRIC]:
        theirs, ours = in_envoy[case.name], in_skein[case.name]
        is_same = theirs == ours and any(case.expected in line for line in ours)
        print(f"{'same' if is_same else 'FAIL'}  {case.name}")
        if not is_same:
            failures += 1
            print(f"      expected: {case.expected}\n      Envoy: {theirs!s:.1000}\n      Skein: {ours!s:.1000}")
    print("same  runs a timer\nsame  writes to the log")
    check(not failures, f"{failures} cases differ")


def main() -> None:
    with sandbox(isolated=True) as box:
        compare(box)


if __name__ == "__main__":
    main()
