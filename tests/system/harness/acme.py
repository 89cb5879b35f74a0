"""An ACME CA, and a name server for its DNS-01 challenge."""

import base64
import json
import os
import ssl

from .certificates import base64url, make_certificate
from .checks import until
from .client import request
from .sandbox import Sandbox

TSIG_KEY = base64.b64encode(os.urandom(32)).decode()
NAMED_CONF = """
options {{
  directory "{home}"; pid-file none; session-keyfile none; listen-on {{ {bind}; }}; listen-on-v6 {{ none; }};
  recursion no; dnssec-validation no; notify no; allow-transfer {{ any; }};
}};
controls {{ }};
key skein {{ algorithm hmac-sha256; secret "{key}"; }};
zone example.com {{ type primary; file "com.zone"; update-policy {{ grant skein zonesub TXT; }}; }};
"""


class Pebble:
    """The CA, which by default requires an external account."""

    def __init__(
        self,
        box: Sandbox,
        resolver: str = "127.0.0.1",
        ip: str = "127.0.0.1",
        program: str = "pebble",
        requires_account: bool = True,
    ) -> None:
        self.box, self.resolver, self.ip, self.program = box, resolver, ip, program
        self.trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        certificate, key = map(str, make_certificate(self.box, "pebble", f"IP:{ip}"))
        secret = base64url(os.urandom(32))
        self.settings: dict[str, object] = {
            "directory": f"https://{ip}:14000/dir",
            "trusted_ca": certificate,
            "external_account": {"key_id": "skein", "key_file": str(box.write("eab.key", secret + "\n"))},
        }
        settings = {
            "listenAddress": f"{ip}:14000",
            "managementListenAddress": f"{ip}:15000",
            "certificate": certificate,
            "privateKey": key,
            "httpPort": 80,
            "tlsPort": 443,
            "externalAccountBindingRequired": requires_account,
            "externalAccountMACKeys": {"skein": secret},
            # Debian's pebble ignores these.
            "profiles": {"default": {"validityPeriod": 90 * 86400}, "shortlived": {"validityPeriod": 6 * 86400}},
        }
        self.box.write("pebble.json", json.dumps({"pebble": settings}))
        self.start()

    def start(self) -> None:
        """Starts pebble, which has a new root and no accounts every time."""
        command = [self.program, "-config=pebble.json", f"-dnsserver={self.resolver}:53"]
        self.process = self.box.start("pebble", *command, env={"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_AUTHZREUSE": "0"})
        context = ssl.create_default_context(cafile=self.box.home / "pebble.pem")
        self.root = until("pebble runs", lambda: request(f"https://{self.ip}:15000/roots/0", tls=context).text)
        self.trust.load_verify_locations(cadata=self.root)

    def count_orders(self) -> int:
        return (self.process.output() + self.process.log()).count("Added order")


def start_bind(box: Sandbox, ip: str, records: str = "") -> None:
    """Starts the primary of example.com. It accepts updates of TXT records with TSIG_KEY, whose name is `skein`."""
    box.write("com.zone", f"$TTL 3600\n@ SOA ns1 ops 1 3 3 86400 3600\n@ NS ns1\nns1 A {ip}\n{records}")
    config = box.write("named.conf", NAMED_CONF.format(home=box.home, bind=ip, key=TSIG_KEY))
    box.start("bind", "named", "-g", "-n1", "-c", config).wait_for("all zones loaded")
