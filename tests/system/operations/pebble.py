#!/usr/bin/env python3
# tier: ci
# summary: `tls: auto` against a real ACME CA, with both challenges, an agent and a leader failure
# needs: ip unshare openssl pebble pebble-challtestsrv
"""Checks `tls: auto` against pebble, the test CA of Let's Encrypt.

Three servers and an agent run in a private network namespace. Each of them is the target of one HTTP-01 and one
TLS-ALPN-01 validation, and all must serve every certificate within 30 s of `skein apply`. Then the leader is killed
in the middle of an order, and the CA loses its accounts.
"""

import json
import os
import signal
import ssl
import time

from harness.certificates import base64url, make_certificate
from harness.checks import check_equal, until
from harness.client import request
from harness.meshes import Mesh, loopback_nodes
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox

TARGET_SECONDS = 30
CHALLENGES = "/skein/internal/certificates/challenges/"
CONFIG = """
kind: Defaults
acme:
  directory: https://127.0.0.1:14000/dir
  email: ops@example.com
  trusted_ca: {directory}/pebble.pem
  external_account: {{ key_id: skein, key_file: {directory}/eab.key }}
  challenges: [{challenges}]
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


class Deployment:
    """The CA, its DNS server and the mesh."""

    def __init__(self, box: Sandbox) -> None:
        self.box = box
        self.hosts: list[str] = []
        self.trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.prepare_ca()
        self.start_ca()
        *servers, agent = loopback_nodes(box, 4)
        self.mesh = Mesh(servers, [agent]).init()

    def prepare_ca(self) -> None:
        certificate, key = map(str, make_certificate(self.box, "pebble", "IP:127.0.0.1"))
        secret = base64url(os.urandom(32))
        self.box.write("eab.key", secret + "\n")
        settings = {
            "listenAddress": "127.0.0.1:14000",
            "managementListenAddress": "127.0.0.1:15000",
            "certificate": certificate,
            "privateKey": key,
            "httpPort": 80,
            "tlsPort": 443,
            "externalAccountBindingRequired": True,
            "externalAccountMACKeys": {"skein": secret},
        }
        self.box.write("pebble.json", json.dumps({"pebble": settings}))
        disabled = ["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="]
        self.box.start("dns", "pebble-challtestsrv", "-dns01=127.0.0.1:8053", "-management=127.0.0.1:8055", *disabled)

    def start_ca(self) -> None:
        """Starts pebble, which has a new root and no accounts every time."""
        command = ["pebble", "-config=pebble.json", "-dnsserver=127.0.0.1:8053"]
        self.ca = self.box.start("pebble", *command, env={"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_AUTHZREUSE": "0"})
        context = ssl.create_default_context(cafile=self.box.home / "pebble.pem")
        root = until("pebble runs", lambda: request("https://127.0.0.1:15000/roots/0", tls=context).text)
        self.trust.load_verify_locations(cadata=root)

    def add_hosts(self, targets: dict[str, Node], challenges: str) -> None:
        """Points each host at one node, and adds it to the config."""
        for host, node in targets.items():
            record = json.dumps({"host": host, "addresses": [node.ip]})
            until("DNS has the host", lambda it=record: request("http://127.0.0.1:8055/add-a", "POST", it)[0] == 200)
        self.hosts += targets
        config = CONFIG.format(directory=self.box.home, challenges=challenges, domains=", ".join(self.hosts))
        self.mesh.server().apply(config)

    def serves(self, node: Node, host: str) -> bool:
        return request(f"https://{node.ip}/", host=host, tls=self.trust, seconds=10).status == 200

    def wait_served(self, scenario: str) -> None:
        start = time.monotonic()
        pairs = [(node, host) for host in reversed(self.hosts) for node in self.mesh.running()]
        until(f"all nodes serve HTTPS ({scenario})", lambda: all(self.serves(*it) for it in pairs), TARGET_SECONDS)
        print(f"{scenario}: HTTPS on {len(self.mesh.running())} nodes after {time.monotonic() - start:.1f} s")

    def expect_orders(self, count: int) -> None:
        check_equal("the CA's orders", (self.ca.output() + self.ca.log()).count("Added order"), count)


def run(deployment: Deployment) -> None:
    mesh, [agent] = deployment.mesh, deployment.mesh.agents
    for challenge in ["http-01", "tls-alpn-01"]:
        deployment.add_hosts({f"{challenge}.{node.name}.example.com": node for node in mesh.nodes}, challenge)
        deployment.wait_served(challenge)
    # A failed validation would have needed another order.
    deployment.expect_orders(len(deployment.hosts))

    leader = mesh.leader()
    # A stopped agent cannot acknowledge the challenge, which holds the order until it counts as down.
    agent.process.send_signal(signal.SIGSTOP)
    deployment.add_hosts({"failover.example.com": agent}, "http-01")
    until("the challenge is stored", lambda: "failover" in mesh.server().skein("get", CHALLENGES, "--prefix"))
    leader.kill()
    agent.process.send_signal(signal.SIGCONT)
    deployment.wait_served("leader killed")
    deployment.expect_orders(len(deployment.hosts))

    deployment.ca.kill()
    deployment.start_ca()
    deployment.add_hosts({"new-account.example.com": agent}, "http-01")
    deployment.wait_served("account lost")
    print(mesh.server().skein("cert", "list"), end="")


def main() -> None:
    with sandbox(isolated=True) as box:
        run(Deployment(box))


if __name__ == "__main__":
    main()
