#!/usr/bin/env python3
# tier: ci
# summary: `tls: auto` against a real ACME CA, with both challenges, an agent and a leader failure
# needs: ip unshare openssl pebble pebble-challtestsrv
"""Checks `tls: auto` against pebble, the test CA of Let's Encrypt."""

import json
import os
import ssl

from acme_mesh import check_issuance, start_dns
from harness.certificates import base64url, make_certificate
from harness.checks import until
from harness.client import request
from harness.sandbox import Sandbox, sandbox


class Pebble:
    """The CA, which requires an external account."""

    def __init__(self, box: Sandbox, resolver: str = "127.0.0.1") -> None:
        self.box, self.resolver = box, resolver
        self.trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        certificate, key = map(str, make_certificate(self.box, "pebble", "IP:127.0.0.1"))
        secret = base64url(os.urandom(32))
        self.settings: dict[str, object] = {
            "directory": "https://127.0.0.1:14000/dir",
            "trusted_ca": certificate,
            "external_account": {"key_id": "skein", "key_file": str(box.write("eab.key", secret + "\n"))},
        }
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
        self.start()

    def start(self) -> None:
        """Starts pebble, which has a new root and no accounts every time."""
        command = ["pebble", "-config=pebble.json", f"-dnsserver={self.resolver}:53"]
        self.process = self.box.start("pebble", *command, env={"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_AUTHZREUSE": "0"})
        context = ssl.create_default_context(cafile=self.box.home / "pebble.pem")
        root = until("pebble runs", lambda: request("https://127.0.0.1:15000/roots/0", tls=context).text)
        self.trust.load_verify_locations(cadata=root)

    def count_orders(self) -> int:
        return (self.process.output() + self.process.log()).count("Added order")


def main() -> None:
    with sandbox(isolated=True) as box:
        start_dns(box)
        check_issuance(box, Pebble(box))


if __name__ == "__main__":
    main()
