#!/usr/bin/env python3
# tier: long
# area: tls
# summary: `tls: auto` against step-ca, which leaves failed challenges pending
# needs: ip unshare openssl pebble-challtestsrv socat=apt:socat caddy
# takes: 1m
"""Checks `tls: auto` against step-ca, as Caddy's `acme_server` embeds it.

After the scenarios that pebble passes too, hosts refuse or ignore the CA's connections on one port or on both.
"""

import json
import socket
import ssl
import tempfile

from acme_mesh import Deployment, check_issuance, start_dns
from harness.certificates import make_certificate
from harness.checks import check, confirm, eventually, until
from harness.client import request
from harness.sandbox import Sandbox, sandbox

PORT = 14000
# Port 443 of these leads to a node. Port 80 refuses connections, or accepts them and never responds.
REFUSING, HANGING = "127.0.9.1", "127.0.9.2"
# Neither port responds.
UNREACHABLE = "127.0.9.3"


class StepCa:
    """The CA at ca.test. Its root is in no trust store of the system."""

    def __init__(self, box: Sandbox) -> None:
        self.box = box
        self.root, self.root_key = map(str, make_certificate(box, "root"))
        self.certificate, self.key = map(str, make_certificate(box, "ca", "DNS:ca.test", ca="root"))
        self.trust = ssl.create_default_context(cafile=self.root)
        self.directory = f"https://ca.test:{PORT}/acme/local/directory"
        self.settings: dict[str, object] = {"directory": self.directory, "trusted_ca": self.root}
        self.start()

    def start(self) -> None:
        server = {
            "listen": [f"127.0.0.1:{PORT}"],
            "protocols": ["h1", "h2"],
            "routes": [{"handle": [{"handler": "acme_server"}]}],
            "automatic_https": {"disable": True},
            "tls_connection_policies": [{}],
            "logs": {},
        }
        authority = {"install_trust": False, "root": {"certificate": self.root, "private_key": self.root_key}}
        apps = {
            "http": {"servers": {"ca": server}},
            "pki": {"certificate_authorities": {"local": authority}},
            "tls": {"certificates": {"load_files": [{"certificate": self.certificate, "key": self.key}]}},
        }
        config = self.box.write("caddy.json", json.dumps({"admin": {"disabled": True}, "apps": apps}))
        data = {"XDG_DATA_HOME": tempfile.mkdtemp(dir=self.box.home)}
        self.process = self.box.start("caddy", "caddy", "run", "--config", config, env=data)
        until("step-ca runs", lambda: request(self.directory, tls=self.trust).status == 200)

    def count_orders(self) -> int:
        return self.process.log().count('/new-order"')


def check_blocked_ports(box: Sandbox, deployment: Deployment) -> None:
    [node] = deployment.mesh.agents
    for ip in (REFUSING, HANGING):
        box.start("socat", "socat", f"TCP-LISTEN:443,bind={ip},fork", f"TCP:{node.ip}:443")
    for address in [(HANGING, 80), (UNREACHABLE, 80), (UNREACHABLE, 443)]:
        box.cleanup.enter_context(socket.create_server(address))
    hosts = {f"dead{n}.example.com": UNREACHABLE for n in range(16)}
    hosts |= {"good.example.com": node.ip, "hanging.example.com": HANGING, "refusing.example.com": REFUSING}
    deployment.add_hosts(hosts, "http-01", "tls-alpn-01")

    until("the good host is served", lambda: deployment.serves(node, "good.example.com"))
    confirm(not deployment.last_error("dead0.example.com"), "it did not wait for 16 unreachable hosts to fail")
    for host in ("refusing.example.com", "hanging.example.com"):
        eventually(f"{host} falls back to tls-alpn-01", lambda it=host: deployment.serves(node, it))
    error = until("an unreachable host fails", lambda: deployment.last_error("dead0.example.com"))
    check("challenge failed" in error and error.endswith("(connection)"), f"the CA's reason is missing: {error}")
    print(error)


def check_missing_extensions(deployment: Deployment) -> None:
    """This CA has neither renewal information nor profiles."""
    ca, orders = deployment.ca, deployment.ca.count_orders()
    deployment.mesh.server().skein("cert", "renew", deployment.hosts[-1])
    ca.settings["profile"] = "shortlived"
    deployment.add_hosts({"profile.example.com": deployment.mesh.agents[0].ip}, "http-01")
    eventually("a profile is refused", lambda: "does not offer" in deployment.last_error("profile.example.com"))
    confirm(ca.count_orders() == orders + 1, "the renewal took one order, and the profile none")
    del ca.settings["profile"]


def main() -> None:
    with sandbox(isolated=True) as box:
        start_dns(box)
        deployment = check_issuance(box, StepCa(box))
        check_missing_extensions(deployment)
        check_blocked_ports(box, deployment)


if __name__ == "__main__":
    main()
