#!/usr/bin/env python3
# tier: long
# area: imports
# summary: Imported Gateways meet the traffic expectations of the Gateway API's core conformance tests
# needs: ip unshare openssl python:yaml python:grpc
"""Imports the manifests of each conformance test, applies the output unchanged, and sends the test's traffic.

The directory has the suite's base.yaml, a NAME.yaml for each test, and expectations.yaml. That maps each NAME to its
steps: a `gateway`, objects to `add`, a kind to `delete`, and `cases` with the fields of `Case`. Each Service is a
server on its own loopback address. Expectations about the `status` of objects need a controller, and are not checked.
"""

import argparse
import http.client
import json
import socket
import socketserver
import ssl
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import grpc
import yaml
from harness.certificates import make_certificate
from harness.checks import Failure, check, check_equal, confirm, skip, until
from harness.meshes import single_node
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream

Object = dict[str, Any]

# The suite's own sample size and tolerance for weights, and its time for a change to take effect.
WEIGHT_SAMPLES, WEIGHT_TOLERANCE, CONSISTENCY_SECONDS = 500, 0.05, 30
REQUEST_SECONDS = 10


@dataclass(frozen=True)
class Case:
    # The Service that responds as NAMESPACE/NAME, or else a status or `closed`. A map gives the share of each.
    outcome: str | dict[str, float]
    # The name of the Gateway's listener, unless it is the first.
    listener: str | None = None
    is_grpc: bool = False
    host: str = "127.0.0.1"
    server_name: str | None = None
    path: str = "/"
    headers: dict[str, str] = field(default_factory=dict)
    # What the backend must receive. None stands for an absent header.
    upstream_headers: dict[str, str | None] = field(default_factory=dict)
    redirect_host: str | None = None


class HttpEcho(Handler):
    def do_GET(self) -> None:
        headers = {name.lower(): ",".join(self.headers.get_all(name, [])) for name in self.headers}
        self.respond(200, json.dumps({"name": self.server.name, "path": self.path, "headers": headers}))


class GrpcEcho(grpc.GenericRpcHandler):
    def __init__(self, name: str) -> None:
        self.name = name

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        return grpc.unary_unary_rpc_method_handler(lambda *_: self.name.encode())


def name_of(item: Object) -> str:
    return f"{item['metadata']['namespace']}/{item['metadata']['name']}"


class Kubernetes:
    """Stands in for the cluster: its Services, their names in DNS, and the Secrets that the suite creates."""

    def __init__(self, box: Sandbox, objects: list[Object]) -> None:
        self.box = box
        self.certificate, self.key = make_certificate(box, "any", "DNS:example.org,DNS:*.wildcard.org")
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(self.certificate, self.key)
        services = {name_of(it): it["spec"] for it in objects if it["kind"] == "Service"}
        self.ips = {name: f"127.1.0.{index}" for index, name in enumerate(services, 1)}
        hosts = [f"{ip} {'.'.join(reversed(name.split('/')))}.svc.cluster.local\n" for name, ip in self.ips.items()]
        box.replace_file("/etc/hosts", "".join(hosts))
        box.replace_file("/etc/resolv.conf", "nameserver 127.0.0.1\n")
        for name, spec in services.items():
            for port in spec["ports"]:
                if spec.get("clusterIP") != "None":
                    self.serve(name, port["port"], port)
                if spec.get("clusterIP") == "None" or "selector" not in spec:
                    self.serve(name, port["targetPort"], port)

    def serve(self, name: str, number: int, port: Object) -> None:
        ip = self.ips[name]
        if port.get("protocol") == "UDP":
            udp = socketserver.UDPServer((ip, number), lambda request, peer, _: request[1].sendto(name.encode(), peer))
            threading.Thread(target=udp.serve_forever, daemon=True).start()
        elif port.get("appProtocol") == "kubernetes.io/h2c":
            server = grpc.server(ThreadPoolExecutor(1), [GrpcEcho(name)])
            server.add_insecure_port(f"{ip}:{number}")
            server.start()
            self.box.cleanup.callback(server.stop, None)
        else:
            Upstream(name, ip, number, handler=HttpEcho, tls=self.tls, is_tls_optional=True)

    def manifests(self, objects: list[Object], gateway: Object, step: Object) -> str:
        """The objects at one step. Gateways share ports, so the others are left out."""
        objects = [gateway, *(it for it in objects if it["kind"] not in ("Gateway", step.get("delete")))]
        for item in objects:
            metadata = item["metadata"]
            metadata["creationTimestamp"] = "2020-01-01T00:00:00Z"
            if item.get("addressType") == "IPv4":
                service = f"{metadata['namespace']}/{metadata['labels']['kubernetes.io/service-name']}"
                item["endpoints"] = [{"addresses": [self.ips[service]]}]
        for reference in gateway["spec"]["listeners"][0].get("tls", {}).get("certificateRefs", []):
            metadata = {"name": reference["name"], "namespace": gateway["metadata"]["namespace"]}
            data = {"tls.crt": self.certificate.read_text(), "tls.key": self.key.read_text()}
            objects.append({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data})
        return json.dumps(objects + step.get("add", []), indent=1)


def send_http(case: Case, port: int) -> str:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=REQUEST_SECONDS)) as connection:
        connection.connect()
        if case.server_name:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            try:
                connection.sock = context.wrap_socket(connection.sock, server_hostname=case.server_name)
            # The suite accepts neither a closed port nor a TLS alert as a rejection.
            except (ConnectionResetError, ssl.SSLEOFError, ssl.SSLZeroReturnError):
                return "closed"
        connection.request("GET", case.path, headers={"host": case.host, **case.headers})
        response = connection.getresponse()
        if case.redirect_host:
            location = urlsplit(response.headers["location"] or "")
            check_equal("the redirect", location[:3], ("http", case.redirect_host, case.path))
        if response.status != 200:
            return str(response.status)
        echo = json.load(response)
    check_equal("the path", echo["path"], case.path)
    for name, value in {"host": case.host, **(case.upstream_headers or case.headers)}.items():
        check_equal(name, echo["headers"].get(name.lower()), value)
    return echo["name"]


def send_grpc(case: Case, port: int) -> str:
    with grpc.insecure_channel(f"ipv4:127.0.0.1:{port}", [("grpc.default_authority", case.host)]) as channel:
        metadata = [(name.lower(), value) for name, value in case.headers.items()]
        try:
            return channel.unary_unary(case.path)(b"", REQUEST_SECONDS, metadata).decode()
        except grpc.RpcError as error:
            return error.code().name


def send_udp(_: Case, port: int) -> str:
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(REQUEST_SECONDS)
        client.sendto(b"hello", ("127.0.0.1", port))
        return client.recv(256).decode()


def holds(case: Case, gateway: Object) -> bool:
    listener = next(it for it in gateway["spec"]["listeners"] if case.listener in (None, it["name"]))
    send = send_grpc if case.is_grpc else send_udp if listener["protocol"] == "UDP" else send_http
    shares, samples = ({case.outcome: 1.0}, 3) if isinstance(case.outcome, str) else (case.outcome, WEIGHT_SAMPLES)
    seen = Counter(send(case, listener["port"]) for _ in range(samples))
    is_close = all(abs(seen[name] / samples - share) <= WEIGHT_TOLERANCE for name, share in shares.items())
    check(seen.keys() == shares.keys() and is_close, f"got {dict(seen)}")
    return True


def run_all(box: Sandbox, directory: Path) -> None:
    tests = yaml.safe_load((directory / "expectations.yaml").read_text())
    texts = {name: (directory / f"{name}.yaml").read_text() for name in ["base", *tests]}
    files = {name: [it for it in yaml.safe_load_all(text) if it] for name, text in texts.items()}
    cluster = Kubernetes(box, [item for objects in files.values() for item in objects])
    node, failures = single_node(box), 0
    for name, steps in tests.items():
        objects = files["base"] + files[name]
        gateways = {it["metadata"]["name"]: it for it in objects if it["kind"] == "Gateway"}
        try:
            for step in steps:
                gateway = gateways[step["gateway"]]
                manifests = box.write("manifests.json", cluster.manifests(objects, gateway, step))
                # Many tests have invalid references on purpose.
                config = box.skein("import", "gateway-api", manifests, "--allow-partial")
                node.apply(config, "--wait", "--owner=import", "--prune", "--accept-impact")
                for case in step["cases"]:
                    until(str(case), lambda c=case, g=gateway: holds(Case(**c), g), CONSISTENCY_SECONDS)
            print(f"pass  {name}", flush=True)
        except Failure as failure:
            failures += 1
            print(f"FAIL  {name}: {failure}", flush=True)
    confirm(tests and not failures, f"all {len(tests)} tests pass")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    default = "../shared/corpus/gateway-api-conformance"
    parser.add_argument("directory", type=Path, nargs="?", default=default, help="[%(default)s]")
    directory = parser.parse_args().directory
    if not directory.is_dir():
        skip(f"needs the conformance tests' manifests and expectations in {directory}")
    with sandbox(isolated=True) as box:
        run_all(box, directory.resolve())


if __name__ == "__main__":
    main()
