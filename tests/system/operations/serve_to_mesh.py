#!/usr/bin/env python3
# tier: long
# area: tls operations
# summary: `skein serve` with an ACME certificate, which then grows into a mesh that survives its leader
# needs: root ip unshare nsenter openssl pebble
"""Serves a directory over HTTPS with one command, and makes that node the first of three servers."""

import functools
import json
import signal
import socket

from harness.acme import Pebble
from harness.checks import check_equal, confirm, passed, until
from harness.client import request
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.resolver import start_resolver
from harness.sandbox import sandbox

DOMAIN = "example.com"
BODY = "hello\n"


class OpenPebble(Pebble):
    """Like Let's Encrypt, it needs no external account."""

    def start(self) -> None:
        config = json.loads((self.box.home / "pebble.json").read_text())
        config["pebble"]["externalAccountBindingRequired"] = False
        self.box.write("pebble.json", json.dumps(config))
        super().start()


def visit(ip: str, ca: Pebble) -> bytes | None:
    """Checks the home page, and returns the certificate."""
    response = request(f"https://{ip}/", host=DOMAIN, tls=ca.trust)
    check_equal("the response", (response.status, response.text), (200, BODY))
    with socket.create_connection((ip, 443), 10) as plain, ca.trust.wrap_socket(plain, server_hostname=DOMAIN) as tls:
        return tls.getpeercert(binary_form=True)


def exposed_ports(machine: Machine) -> set[int]:
    addresses = [line.split()[4] for line in machine.run("ss", "-Hlntu").splitlines()]
    return {int(it.rpartition(":")[2]) for it in addresses if not it.startswith("127.")}


def serve(machine: Machine, ca: Pebble) -> bytes | None:
    """Runs the site until it has been checked, and returns its certificate."""
    acme = ("--acme-directory", ca.settings["directory"], "--acme-ca", ca.settings["trusted_ca"])
    site = machine.start("serve", "skein", "serve", "./public", "--domain", DOMAIN, *acme)
    site.wait_for(f"Serving ./public at https://{DOMAIN}\n")
    certificate = visit(machine.address, ca)
    passed("the site works as soon as its URL is printed")
    redirect = request(f"http://{machine.address}/a?b", host=DOMAIN)
    check_equal("the redirect", (redirect.status, redirect.headers["location"]), (308, f"https://{DOMAIN}/a?b"))
    check_equal("the ports that other machines can reach", exposed_ports(machine), {80, 443})
    check_equal("the exit code after Ctrl-C", site.stop(signal.SIGINT), 0)
    confirm("INFO" not in site.log(), "the log is quiet")
    return certificate


def run(bridge: Bridge) -> None:
    first, *others = (Machine(bridge, number) for number in (1, 2, 3))
    start_resolver(bridge.gateway, {DOMAIN: first.address})
    ca = OpenPebble(bridge.box, resolver=bridge.gateway, ip=bridge.gateway)
    public = first.home / "public"
    public.mkdir()
    first.write("public/index.html", BODY)

    certificate = serve(first, ca)
    orders = ca.count_orders()
    confirm(serve(first, ca) == certificate, "a second run keeps the certificate")

    mesh = Mesh([Node(first), *(Node(it, "--files-root", public) for it in others)]).init()
    confirm(f"--files-root {public}" in mesh.servers[0].process.log(), "init names the flag for the other nodes")
    mesh.wait_until_synced()
    for node in mesh.nodes:
        served = until(f"{node.name} serves the site", functools.partial(visit, node.ip, ca))
        confirm(served == certificate, f"{node.name} has the same certificate")

    mesh.leader().kill()
    for node in mesh.running():
        confirm(visit(node.ip, ca) == certificate, f"{node.name} serves without the leader")
    mesh.leader().skein("put", "greeting", "hello")
    passed("the new leader accepts a write")
    check_equal("the number of orders", ca.count_orders(), orders)


def main() -> None:
    with sandbox(isolated=True) as box:
        run(Bridge(box))


if __name__ == "__main__":
    main()
