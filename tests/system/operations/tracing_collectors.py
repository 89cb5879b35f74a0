#!/usr/bin/env python3
# tier: long
# area: proxy operations
# summary: Spans in a real Jaeger and a real OTLP collector
# needs: ip unshare jaeger-all-in-one python:rotel=pip:rotel==0.0.1a15
"""Runs a node against real trace collectors, and checks the spans that they report.

Jaeger receives Zipkin's JSON and is asked through its query API. Rotel receives OTLP over HTTP and over gRPC, and
prints what it has decoded.
"""

import importlib.resources
import re
import secrets
import socket
from dataclasses import dataclass

from harness.addresses import Ports
from harness.checks import check_equal, passed, until
from harness.client import request
from harness.meshes import single_node
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream

CLIENT_SPAN = "b7ad6b7169203331"
# Jaeger listens on every address unless each of its ports is given one.
JAEGER_TCP_FLAGS = [
    "admin.http.host-port", "collector.grpc-server.host-port", "collector.http-server.host-port",
    "collector.zipkin.host-port", "http-server.host-port", "query.grpc-server.host-port", "query.http-server.host-port",
]
JAEGER_UDP_FLAGS = [
    f"processor.{name}.server-host-port" for name in ("jaeger-binary", "jaeger-compact", "zipkin-compact")
]
CONFIG = """
kind: Defaults
tracing: {{ {tracing}, service_name: edge }}
---
{{ kind: Listener, name: edge, bind: "{listener}", protocol: http }}
---
kind: VirtualHost
name: api
domains: ["*"]
routes: [{{ match: {{ path_prefix: /users }}, to: api, retry: {{ when: [5xx], times: 1 }} }}]
---
{{ kind: Cluster, name: api, endpoints: ["{upstream}"] }}
"""


@dataclass
class Span:
    id: str
    parent: str
    kind: str
    name: str
    service: str
    is_error: bool
    attributes: dict[str, str]


class Flaky(Handler):
    """Records each traceparent. Fails every other request, so that each client request has two attempts."""

    def do_GET(self) -> None:
        self.server.state.append(self.headers["traceparent"])
        self.respond(503 if len(self.server.state) % 2 else 200)


class Jaeger:
    def __init__(self, box: Sandbox) -> None:
        tcp, udp = Ports(), Ports(kind=socket.SOCK_DGRAM)
        flags = {it: tcp.address(it) for it in JAEGER_TCP_FLAGS} | {it: udp.address(it) for it in JAEGER_UDP_FLAGS}
        box.start("jaeger", "jaeger-all-in-one", *(f"--{flag}={address}" for flag, address in flags.items()))
        self.zipkin, self.query = flags["collector.zipkin.host-port"], flags["query.http-server.host-port"]
        until("Jaeger is ready", lambda: request(f"http://{flags['admin.http.host-port']}/").status == 200)

    def spans(self, trace_id: str) -> list[Span]:
        spans = []
        for trace in request(f"http://{self.query}/api/traces/{trace_id}").json()["data"] or []:
            for span in trace["spans"]:
                tags = {tag["key"]: str(tag["value"]) for tag in span["tags"]}
                spans.append(Span(
                    id=span["spanID"], parent=span["references"][0]["spanID"], kind=tags["span.kind"],
                    name=span["operationName"], service=trace["processes"][span["processID"]]["serviceName"],
                    is_error=tags.get("error") == "True", attributes=tags,
                ))
        return spans


class Rotel:
    def __init__(self, box: Sandbox) -> None:
        self.http, self.grpc = map(Ports().address, ["http", "grpc"])
        program = importlib.resources.files("rotel") / "rotel-agent"
        self.process = box.start(
            "rotel", program, "start", "--otlp-http-endpoint", self.http, "--otlp-grpc-endpoint", self.grpc,
            "--exporter", "blackhole", "--debug-log", "traces", "--debug-log-verbosity", "detailed",
        )
        until("Rotel is ready", lambda: request(f"http://{self.http}/"))

    def spans(self, trace_id: str) -> list[Span]:
        spans = []
        for resource in (self.process.output() + self.process.log()).split("ResourceSpans #")[1:]:
            head, *blocks = re.split(r"\bSpan #\d+", resource)
            for block in blocks:
                fields = dict(re.findall(r"^ +(\w[\w ]*?) *: (.*)$", block, re.MULTILINE))
                if fields.get("Trace ID") == trace_id:
                    spans.append(Span(
                        id=fields["ID"], parent=fields["Parent ID"], name=fields["Name"],
                        kind=fields["Kind"].removeprefix("SPAN_KIND_").lower(),
                        service=self.attributes(head)["service.name"],
                        is_error=fields.get("Status code") == "STATUS_CODE_ERROR", attributes=self.attributes(block),
                    ))
        return spans

    @staticmethod
    def attributes(text: str) -> dict[str, str]:
        return dict(re.findall(r"-> (\S+): \w+\((.*)\)$", text, re.MULTILINE))


class Proxy:
    """A node in front of the flaky upstream."""

    def __init__(self, box: Sandbox) -> None:
        self.node, self.upstream = single_node(box, "--workers=2"), Upstream(handler=Flaky, state=[])
        self.listener = Ports().address("edge")

    def apply(self, tracing: str) -> None:
        config = CONFIG.format(tracing=tracing, listener=self.listener, upstream=self.upstream.address)
        self.node.apply(config, "--wait", "--accept-impact")

    def span_count(self, outcome: str) -> int:
        metrics = self.node.admin("/metrics").text
        return int(re.findall(rf"^skein_tracing_spans_{outcome}_total (\d+)$", metrics, re.MULTILINE)[0])


def check_trace(proxy: Proxy, collector: Jaeger | Rotel, tracing: str) -> None:
    proxy.apply(tracing)
    trace_id, sent = "a" + secrets.token_hex(16)[1:], proxy.span_count("sent")
    headers = {"traceparent": f"00-{trace_id}-{CLIENT_SPAN}-01"}
    check_equal("the status", request(f"http://{proxy.listener}/users/7?key=secret", headers=headers).status, 200)
    until("the node has sent three spans", lambda: proxy.span_count("sent") == sent + 3)
    until("the collector reports three spans", lambda: len(collector.spans(trace_id)) == 3)

    spans = collector.spans(trace_id)
    requests = [span for span in spans if span.kind == "server"]
    check_equal("the number of server spans", len(requests), 1)
    server = requests[0]
    check_equal("the request", (server.name, server.parent, server.is_error), ("GET /users/*", CLIENT_SPAN, False))
    for key, value in {"url.path": "/users/7", "url.query": "key=REDACTED", "skein.cluster": "api"}.items():
        check_equal(key, server.attributes.get(key), value)
    attempts = {f"00-{trace_id}-{span.id}-01": span for span in spans if span.kind == "client"}
    parents = proxy.upstream.state[-2:]
    check_equal("the parents that the upstream got", sorted(parents), sorted(attempts))
    for parent, code in zip(parents, ["503", "200"], strict=True):
        attempt = attempts[parent]
        found = (attempt.parent, attempt.attributes.get("http.response.status_code"), attempt.is_error)
        check_equal("an attempt", found, (server.id, code, code == "503"))
    check_equal("the services", {span.service for span in spans}, {"edge"})
    check_equal("the lost spans", proxy.span_count("failed") + proxy.span_count("dropped"), 0)
    passed(tracing)


def main() -> None:
    with sandbox(isolated=True) as box:
        jaeger, rotel, proxy = Jaeger(box), Rotel(box), Proxy(box)
        check_trace(proxy, jaeger, f'zipkin: "http://{jaeger.zipkin}"')
        check_trace(proxy, rotel, f'otlp: "http://{rotel.http}"')
        check_trace(proxy, rotel, f'otlp: "http://{rotel.grpc}", protocol: grpc')


if __name__ == "__main__":
    main()
