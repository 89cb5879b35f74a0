#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: The grpc-web and Connect clients call a gRPC server from another origin, through Skein and through Envoy
# needs: ip unshare openssl envoy chromium chromedriver python:grpc node:grpc-web=npm:grpc-web@2
# needs: node:@connectrpc/connect-web=npm:@connectrpc/connect-web@2
"""Runs clients.js in Chromium against Skein, an Envoy with its export and one that it drives by xDS.

The plaintext listener serves HTTP/1.1, and has `grpc_web` before `cors`. The other serves HTTP/2, with the reverse.
"""

import itertools
import json
import queue
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from harness.browser import Browser
from harness.certificates import make_certificate
from harness.checks import TIMEOUT_SECONDS, check_equal, passed
from harness.envoy import start_envoy
from harness.meshes import single_node
from harness.paths import NODE_MODULES
from harness.sandbox import sandbox
from harness.upstreams import Handler, Upstream

CONFIG = """
kind: Listener
name: plaintext
bind: ":8080"
nodes: [n1]
protocol: http
filters: [grpc_web: {}, cors: { origins: ["http://127.0.0.1:8000"] }]
---
kind: Listener
name: secure
bind: ":8443"
nodes: [n1]
protocol: http
filters: [cors: { origins: ["http://127.0.0.1:8000"] }, grpc_web: {}]
TLS
---
kind: Listener
name: xds
bind: "127.0.0.3:8081"
nodes: [envoy]
protocol: http
filters: [grpc_web: {}, cors: { origins: ["http://127.0.0.1:8000"] }]
---
kind: VirtualHost
name: echo
domains: ["*"]
routes:
  - { match: { grpc: test.Echo/Down }, to: down }
  - { match: { grpc: test.Echo/Stall }, timeout: 2s, to: echo }
  - { match: { grpc: test.Echo }, filters: [authorize: { deny: [grpc: test.Echo/Denied] }], to: echo }
---
{ kind: Cluster, name: echo, http: h2, endpoints: [127.0.0.1:9000] }
---
{ kind: Cluster, name: down, http: h2, endpoints: [127.0.0.1:9001] }
"""
EXPECTED = {
    "unary": {"messages": ["größe"], "code": 0, "trailer": "ann"},
    "large": True,
    "stream": {"messages": ["a", "a"], "code": 0},
    "trailers-only": {"messages": [], "code": 5, "details": "no größe"},
    "late error": {"messages": ["a"], "code": 5, "details": "no größe"},
    "unknown method": 12,
    "denied": 7,
    "no upstream": 14,
    "deadline": 4,
}
ES_MODULES = ["@bufbuild/protobuf", "@connectrpc/connect", "@connectrpc/connect-web"]


def serve_grpc() -> grpc.Server:
    acknowledgements: queue.Queue[bytes] = queue.Queue()

    def echo(request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        context.set_trailing_metadata([it for it in context.invocation_metadata() if it.key == "x-user"])
        yield request

    def stream(request: bytes, _: grpc.ServicerContext) -> Iterator[bytes]:
        yield request
        yield acknowledgements.get(timeout=TIMEOUT_SECONDS)

    def acknowledge(request: bytes, _: grpc.ServicerContext) -> Iterator[bytes]:
        acknowledgements.put(request)
        yield request

    def fail(request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        if request:
            yield request
        context.abort(grpc.StatusCode.NOT_FOUND, "no größe")

    def stall(request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        ended = threading.Event()
        if context.add_callback(ended.set):
            yield from [request] if request else []
            ended.wait()

    methods = {it.__name__.title(): it for it in [echo, stream, acknowledge, fail, stall]} | {"Denied": echo}
    handlers = {name: grpc.unary_stream_rpc_method_handler(method) for name, method in methods.items()}
    server = grpc.server(ThreadPoolExecutor(8), [grpc.method_handlers_generic_handler("test.Echo", handlers)])
    server.add_insecure_port("127.0.0.1:9000")
    server.start()
    return server


def import_map() -> str:
    imports = {}
    for package in ES_MODULES:
        for name, files in json.loads((NODE_MODULES / package / "package.json").read_text())["exports"].items():
            imports[package + name[1:]] = f"/{package}/{files['import']}"
    return json.dumps({"imports": imports})


class Site(Handler):
    """The page, with its scripts straight from their packages."""

    def do_GET(self) -> None:
        if self.path.endswith(".js"):
            directory = Path(__file__).parent if self.path == "/clients.js" else NODE_MODULES
            self.respond(200, (directory / self.path[1:]).read_text(), {"content-type": "text/javascript"})
            return
        page = f"""<meta charset=utf-8><script type=importmap>{import_map()}</script>
            <script>var exports = {{}}, module = {{ exports }}</script><script src=/grpc-web/index.js></script>"""
        self.respond(200, page, {"content-type": "text/html"})


def run(browser: Browser, function: str, *arguments: str) -> dict[str, object]:
    return browser.script(f"return import('/clients.js').then((it) => it.{function}(...arguments))", *arguments)


def main() -> None:
    with sandbox(isolated=True) as box:
        box.cleanup.callback(serve_grpc().stop, None)
        for port in [8000, 8001]:
            Upstream("site", port=port, handler=Site)
        certificate, key = make_certificate(box, "proxy", "DNS:proxy.test")
        tls = f"tls: {{ certificates: [{{ certificate_chain: {certificate}, private_key: {key} }}] }}"
        config = CONFIG.replace("TLS", tls)
        node = single_node(box, "--workers=1", "--xds-addr=127.0.0.1:18000")
        node.apply(config, "--wait")
        source = box.write("source.yaml", config)
        export = box.skein("export", "envoy", "-f", source, "--include-secrets", "--node=n1", "--proxy-ip=127.0.0.2")
        start_envoy(box, "export", box.write("export.yaml", export))
        start_envoy(box, "xds", box.write("xds.yaml", node.skein("xds", "bootstrap")))
        proxies = {
            "Skein, HTTP/1.1": "http://127.0.0.1:8080",
            "Skein, HTTP/2": "https://127.0.0.1:8443",
            "Envoy, HTTP/1.1": "http://127.0.0.2:8080",
            "Envoy, HTTP/2": "https://127.0.0.2:8443",
            "Envoy by xDS": "http://127.0.0.3:8081",
        }

        browser = Browser(box, None)
        browser.call("/timeouts", script=TIMEOUT_SECONDS * 1000)
        browser.devtools("Security.setIgnoreCertificateErrors", ignore=True)
        browser.open("http://127.0.0.1:8000/")
        for (proxy, url), client in itertools.product(proxies.items(), ["text", "binary", "connect"]):
            check_equal(f"{client} through {proxy}", run(browser, "callAll", client, url), EXPECTED)
            # Envoy resets such a stream.
            if proxy.startswith("Skein"):
                stalled = run(browser, "call", client, url, "Stall", "a")
                check_equal("a stream that times out", (stalled["code"], "timeout" in stalled["details"]), (14, True))
            passed(f"the {client} client through {proxy}")
        browser.open("http://127.0.0.1:8001/")
        for proxy, url in proxies.items():
            check_equal(f"another origin through {proxy}", run(browser, "call", "text", url, "Echo")["messages"], [])
        passed("an origin that is not allowed gets no response")


if __name__ == "__main__":
    main()
