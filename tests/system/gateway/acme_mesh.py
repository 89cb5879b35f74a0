"""A mesh with `tls: auto`, and the scenarios that it must pass with every real CA."""

import json
import signal
import socket
import ssl
import time
from typing import Protocol

from harness.checks import check_equal, until
from harness.client import request
from harness.hosts import Process
from harness.meshes import Mesh, loopback_nodes
from harness.nodes import Node
from harness.sandbox import Sandbox

TARGET_SECONDS = 30
CHALLENGES = "/skein/internal/certificates/challenges/"
CONFIG = """
kind: Defaults
acme: {acme}
---
{{ kind: Listener, name: http, bind: ":80", protocol: http }}
---
{{ kind: Listener, name: https, bind: ":443", protocol: http, tls: auto }}
---
kind: VirtualHost
name: redirect
listeners: [http]
domains: ["*"]
routes: [{{ redirect: {{ scheme: https }} }}]
---
kind: VirtualHost
name: site
listeners: [https]
domains: [{domains}]
routes: [{{ respond: {{ status: 200 }} }}]
"""


class Ca(Protocol):
    """A running CA."""

    process: Process
    # The fields of `acme` in Defaults.
    settings: dict[str, object]
    trust: ssl.SSLContext

    def start(self) -> None:
        """Starts the CA without any account."""

    def count_orders(self) -> int: ...


class Deployment:
    """A mesh, and the hosts that it needs certificates for."""

    def __init__(self, ca: Ca, mesh: Mesh) -> None:
        self.ca, self.mesh = ca, mesh
        self.hosts: list[str] = []

    def point(self, addresses: dict[str, str]) -> None:
        """Points each host at its address."""
        for host, ip in addresses.items():
            record = json.dumps({"host": host, "addresses": [ip]})
            until("DNS has the host", lambda it=record: request("http://127.0.0.1:8055/add-a", "POST", it)[0] == 200)
        self.hosts += addresses

    def add_hosts(self, addresses: dict[str, str], *challenges: str) -> None:
        """Points each host at its address, and adds it to the config."""
        self.point(addresses)
        acme = json.dumps({**self.ca.settings, "email": "ops@example.com", "challenges": challenges})
        self.mesh.server().apply(CONFIG.format(acme=acme, domains=", ".join(self.hosts)), "--accept-impact")

    def last_error(self, host: str) -> str:
        certificates = self.mesh.server().json("cert", "list")["certificates"]
        return next(it["last_error"] or "" for it in certificates if it["host"] == host)

    def serves(self, node: Node, host: str) -> bool:
        return request(f"https://{node.ip}/", host=host, tls=self.ca.trust, seconds=10).status == 200

    def certificate(self, node: Node, host: str) -> str:
        """The certificate that a node serves, in PEM."""
        with (
            socket.create_connection((node.ip, 443), 10) as plain,
            self.ca.trust.wrap_socket(plain, server_hostname=host) as stream,
        ):
            return ssl.DER_cert_to_PEM_cert(stream.getpeercert(True) or b"")

    def wait_served(self, scenario: str) -> None:
        start = time.monotonic()
        pairs = [(node, host) for host in reversed(self.hosts) for node in self.mesh.running()]
        until(f"all nodes serve HTTPS ({scenario})", lambda: all(self.serves(*it) for it in pairs), TARGET_SECONDS)
        print(f"{scenario}: HTTPS on {len(self.mesh.running())} nodes after {time.monotonic() - start:.1f} s")


def start_dns(box: Sandbox) -> None:
    """Starts the resolver of an isolated sandbox. Names that were not added resolve to 127.0.0.1."""
    box.replace_file("/etc/resolv.conf", "nameserver 127.0.0.1\n")
    disabled = ["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="]
    box.start("dns", "pebble-challtestsrv", "-dns01=127.0.0.1:53", "-management=127.0.0.1:8055", *disabled)


def check_issuance(box: Sandbox, ca: Ca) -> Deployment:
    """Starts three servers and an agent. Each is the target of one HTTP-01 and one TLS-ALPN-01 validation.

    Then the leader is killed in the middle of an order, and the CA loses its accounts.
    """
    *servers, agent = loopback_nodes(box, 4)
    mesh = Mesh(servers, [agent]).init()
    deployment = Deployment(ca, mesh)
    for challenge in ["http-01", "tls-alpn-01"]:
        deployment.add_hosts({f"{challenge}.{node.name}.example.com": node.ip for node in mesh.nodes}, challenge)
        deployment.wait_served(challenge)
    # A failed validation would have needed another order.
    check_equal("the CA's orders", ca.count_orders(), len(deployment.hosts))

    leader = mesh.leader()
    # A stopped agent cannot acknowledge the challenge, which holds the order until it counts as down.
    agent.process.send_signal(signal.SIGSTOP)
    deployment.add_hosts({"failover.example.com": agent.ip}, "http-01")
    until("the challenge is stored", lambda: "failover" in mesh.server().skein("get", CHALLENGES, "--prefix"))
    leader.kill()
    agent.process.send_signal(signal.SIGCONT)
    deployment.wait_served("leader killed")
    check_equal("the CA's orders", ca.count_orders(), len(deployment.hosts))

    ca.process.kill()
    ca.start()
    deployment.add_hosts({"new-account.example.com": agent.ip}, "http-01")
    deployment.wait_served("account lost")
    print(mesh.server().skein("cert", "list"), end="")
    return deployment
