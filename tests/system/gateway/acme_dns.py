#!/usr/bin/env python3
# tier: long
# area: tls
# summary: wildcard certificates by DNS-01, with BIND, Knot, a command, an agent and a leader failure
# needs: ip unshare openssl pebble named knotd dig nsupdate
"""Checks DNS-01 against pebble.

BIND is the primary of example.com. Knot is its lagging secondary, and the primary of example.org.
The nodes and the CA share a caching resolver, which asks only Knot, and keeps negative responses for an hour.
"""

import json
import signal

from harness.acme import TSIG_KEY, Pebble, start_bind
from harness.checks import check, check_equal, eventually, passed, until
from harness.client import request
from harness.hosts import Process
from harness.meshes import Mesh, loopback_nodes
from harness.sandbox import Sandbox, sandbox

BIND, KNOT, RESOLVER = "127.0.0.1", "127.0.0.2", "127.0.0.3"
RFC2136 = {"server": f"{BIND}:53", "key_name": "skein", "key": {"secret": "tsig", "key": "key"}}
ZONE = f"""$TTL 3600
@ SOA knot ops 1 3 3 86400 3600
@ NS knot
knot A {KNOT}
"""
RECORDS = f"""@ NS knot
knot A {KNOT}
_acme-challenge TXT "not ours"
_acme-challenge.alias CNAME delegated
_acme-challenge.loop CNAME _acme-challenge.loop
*.hosted CNAME balancer.example.net.
*.apps A 127.0.0.9
"""
# Positive responses expire at once, because a domain and its wildcard put two values at one name.
RESOLVER_CONF = f"""
options {{
  pid-file none; session-keyfile none; listen-on {{ {RESOLVER}; }}; listen-on-v6 {{ none; }};
  dnssec-validation no; forward only; forwarders {{ {KNOT}; }}; max-cache-ttl 0;
}};
controls {{ }};
"""
KNOT_CONF = """
server:
  rundir: {home}
  listen: {knot}@53
database:
  storage: {home}
key:
  - id: skein
    algorithm: hmac-sha512
    secret: {key}
acl:
  - id: update
    key: skein
    action: update
remote:
  - id: bind
    address: {bind}@53
zone:
  - domain: example.com
    storage: {home}
    master: bind
  - domain: example.org
    file: {home}/org.zone
    acl: update
"""
COMMAND = f"""#!/bin/sh
case $2 in *.denied.*) echo "the provider refuses" >&2; exit 3;; esac
case $1 in present) change=add;; cleanup) change=delete;; esac
printf 'server {BIND}\\nzone %s\\n%s %s 1 TXT "%s"\\nsend\\n' "$SKEIN_DNS_ZONE" $change "$2" "$3" |
  nsupdate -y hmac-sha256:skein:{TSIG_KEY}
"""
CONFIG = """
{{ kind: Defaults, acme: {acme} }}
---
{{ kind: Secret, name: tsig, values: {{ key: "{key}\\r\\n" }} }}
---
{{ kind: Listener, name: https, bind: ":443", protocol: http, tls: auto }}
---
{{ kind: VirtualHost, name: site, domains: {domains}, routes: [{{ respond: {{ status: 200 }} }}] }}
"""


def txt(box: Sandbox, name: str, server: str = BIND) -> list[str]:
    return box.run("dig", f"@{server}", "+short", name, "TXT").splitlines()


def start_name_servers(box: Sandbox) -> Process:
    """Returns Knot."""
    box.replace_file("/etc/resolv.conf", f"nameserver {RESOLVER}\n")
    values = {"home": box.home, "bind": BIND, "knot": KNOT, "key": TSIG_KEY}
    start_bind(box, BIND, RECORDS)
    box.write("org.zone", ZONE)
    knot = box.start("knot", "knotd", "-c", box.write("knot.conf", KNOT_CONF.format(**values)))
    until("Knot has the zone", lambda: txt(box, "_acme-challenge.example.com", KNOT))
    # BIND listens only on the addresses of interfaces.
    box.run("ip", "address", "add", f"{RESOLVER}/32", "dev", "lo")
    box.start("resolver", "named", "-g", "-n1", "-c", box.write("resolver.conf", RESOLVER_CONF))
    until("the resolver responds", lambda: txt(box, "_acme-challenge.example.com", RESOLVER) == ['"not ours"'])
    return knot


class Site:
    """Three servers and an agent, with one virtual host."""

    def __init__(self, box: Sandbox) -> None:
        self.ca = Pebble(box, RESOLVER)
        command = box.write("dns-command", COMMAND)
        command.chmod(0o755)
        *servers, self.agent = loopback_nodes(box, 4, f"--acme-dns-command={command}")
        self.mesh = Mesh(servers, [self.agent]).init()

    def apply(self, domains: list[str], key: str = TSIG_KEY, **dns: object) -> None:
        acme = json.dumps({**self.ca.settings, "dns": dns})
        self.mesh.server().apply(CONFIG.format(acme=acme, key=key, domains=json.dumps(domains)), "--accept-impact")

    def wait_served(self, *hosts: str) -> None:
        def is_served() -> bool:
            pairs = [(node.ip, host) for node in self.mesh.running() for host in hosts]
            return all(request(f"https://{ip}/", host=host, tls=self.ca.trust).status == 200 for ip, host in pairs)

        eventually(f"all nodes serve {', '.join(hosts)}", is_served, 120)

    def wait_error(self, text: str) -> None:
        eventually(f"`cert list` shows `{text}`", lambda: text in self.mesh.server().skein("cert", "list"))

    def serial(self, host: str) -> str:
        certificates = self.mesh.server().json("cert", "list")["certificates"]
        return next(it["serial"] for it in certificates if it["host"] == host)


def check_covered_host(site: Site) -> None:
    wildcard, host, orders = "*.apps.example.com", "a.apps.example.com", site.ca.count_orders()

    def warnings() -> list[str]:
        lines = [line for node in site.mesh.running() for line in node.process.log().splitlines()]
        return [it for it in lines if "only through a DNS wildcard" in it]

    site.apply([wildcard, host], rfc2136=RFC2136)
    site.wait_served(host)
    until("the host has the wildcard's certificate", lambda: site.serial(host) == site.serial(wildcard))
    site.mesh.server().skein("cert", "renew", host)
    check_equal("the renewed serial", site.serial(host), site.serial(wildcard))
    check_equal("the orders and the warnings", (site.ca.count_orders(), warnings()), (orders + 2, []))

    site.apply([host], key="AAAA", rfc2136=RFC2136)
    site.wait_error("BADSIG")
    until("the agent has the config", lambda: site.mesh.states()[site.agent.name] == "SYNCED")
    site.wait_served(host)
    passed("the host stays served without its wildcard, while its own order fails")
    site.apply([host], rfc2136=RFC2136)
    until("the host has its own certificate", lambda: site.serial(host) != site.serial(wildcard))
    check(any(host in it for it in warnings()), "the leader did not warn about the DNS wildcard")


def check_moved_host(site: Site) -> None:
    """The host's own order fails, because the command refuses its name."""
    wildcard, host, server = "*.moved.example.com", "denied.moved.example.com", site.mesh.server()

    def place(name: str, domain: str, node: str) -> None:
        fields = {"name": name, "domains": [domain], "nodes": [node], "routes": [{"respond": {"status": 200}}]}
        server.apply(json.dumps({"kind": "VirtualHost", **fields}))

    place("wildcard", wildcard, server.name)
    place("moved", host, server.name)
    serial = until("the host has a certificate", lambda: site.serial(host))
    place("moved", host, site.agent.name)
    place("later", "later.example.com", site.agent.name)
    saved = site.agent.data_dir / "managed-certificates.json"
    until("the agent has saved a later certificate", lambda: "later.example.com" in saved.read_text())
    check(serial not in saved.read_text(), "the agent has the key of a wildcard that it does not serve")


def main() -> None:
    with sandbox(isolated=True) as box:
        knot, site = start_name_servers(box), Site(box)
        site.apply(["example.com"], key="AAAA", rfc2136=RFC2136)
        site.wait_error("BADSIG")
        site.apply(["example.com", "*.example.com", "*.alias.example.com", "*.hosted.example.com"], rfc2136=RFC2136)
        site.wait_served("example.com", "a.example.com", "a.alias.example.com", "a.hosted.example.com")
        # A failed validation would have needed another order.
        check_equal("the CA's orders", site.ca.count_orders(), 4)
        check_equal("the shared name", txt(box, "_acme-challenge.example.com"), ['"not ours"'])
        check_equal("the alias's target", txt(box, "delegated.example.com"), [])
        saved = b"".join(it.read_bytes() for it in site.agent.data_dir.rglob("*") if it.is_file())
        check(b"VirtualHost" in saved and b'"tsig' not in saved and b"/tsig" not in saved, "the agent has the Secret")

        leader, name = site.mesh.leader(), "_acme-challenge.failover.example.com"
        knot.send_signal(signal.SIGSTOP)
        site.apply(["*.failover.example.com"], rfc2136=RFC2136, resolvers=[f"{BIND}:53"])
        until("the primary has the record", lambda: txt(box, name))
        leader.kill()
        knot.send_signal(signal.SIGCONT)
        site.wait_served("a.failover.example.com")
        check_equal("the orders and the records", (site.ca.count_orders(), txt(box, name)), (5, []))
        passed("the next leader finishes the order, and removes the record")

        at_knot = {**RFC2136, "server": f"{KNOT}:53", "algorithm": "hmac-sha512"}
        site.apply(["example.org", "*.example.org"], rfc2136=at_knot, resolvers=[f"{KNOT}:53"])
        site.wait_served("example.org", "a.example.org")
        site.mesh.server().skein("cert", "renew", "*.example.org")
        check_equal("Knot's records", txt(box, "_acme-challenge.example.org", KNOT), [])

        check_covered_host(site)

        site.apply([f"{it}.example.com" for it in ["run", "*.run", "denied", "loop"]], use_command=True)
        site.wait_served("run.example.com", "a.run.example.com")
        check_equal("the command's records", txt(box, "_acme-challenge.run.example.com"), [])
        site.wait_error("the provider refuses")
        site.wait_error("is in a loop")
        check_moved_host(site)
        print(site.mesh.server().skein("cert", "list"), end="")


if __name__ == "__main__":
    main()
