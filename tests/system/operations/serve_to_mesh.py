#!/usr/bin/env python3
# tier: long
# area: tls operations
# summary: `skein serve` with an ACME certificate, which then grows into a mesh that survives its leader
# needs: root ip unshare nsenter setpriv openssl pebble
"""Serves a directory over HTTPS with one command, and makes that node the first of three servers."""

import functools
import json
import os
import signal
import socket

from harness.acme import Pebble
from harness.checks import check_equal, confirm, passed, until
from harness.client import request
from harness.hosts import Process
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.resolver import start_resolver
from harness.sandbox import sandbox

DOMAIN = "example.com"
BODY = "hello\n"
USER = 65534
AS_USER = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups")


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


def start(machine: Machine, ca: Pebble, domain: str, *flags: object) -> Process:
    """Starts a site as USER would with sudo."""
    acme = ("--acme-directory", ca.settings["directory"], "--acme-ca", ca.settings["trusted_ca"])
    command = ("skein", "serve", "./public", "--domain", domain, *acme, *flags)
    return machine.start("serve", *command, env={"SUDO_UID": str(USER)})


def serve(machine: Machine, ca: Pebble) -> bytes | None:
    """Runs the site until it has been checked, and returns its certificate."""
    site = start(machine, ca, DOMAIN)
    site.wait_for(f"Serving ./public at https://{DOMAIN}\n")
    certificate = visit(machine.address, ca)
    passed("the site works as soon as its URL is printed")
    redirect = request(f"http://{machine.address}/a?b", host=DOMAIN)
    check_equal("the redirect", (redirect.status, redirect.headers["location"]), (308, f"https://{DOMAIN}/a?b"))
    check_equal("the ports that other machines can reach", exposed_ports(machine), {80, 443})
    check_equal("the exit code after Ctrl-C", site.stop(signal.SIGINT), 0)
    confirm("INFO" not in site.log(), "the log is quiet")
    return certificate


def serve_as_user(machine: Machine, *flags: object) -> None:
    site = machine.start("serve", *AS_USER, "skein", "serve", "./public", *flags)
    site.wait_for("Serving")
    site.stop()


def add_a_site(machine: Machine, ca: Pebble) -> None:
    """Uses sudo on a user's data directory, and adds a directory as a second site."""
    serve_as_user(machine)
    site = start(machine, ca, "a.example.com", "--files-root", "blog")
    site.wait_for("Serving")
    confirm("a.example.com" in machine.run(*AS_USER, "skein", "cert", "list"), "the user reaches a site run with sudo")
    confirm("--data-dir" in machine.attempt("skein", "cert", "list").stderr, "root learns of the skipped directory")

    host = "b.example.com"
    blog = f"kind: VirtualHost\nname: b\ndomains: [{host}]\nroutes: [{{files: {{root: {machine.home}/blog}}}}]\n"
    apply = (*AS_USER, "skein", "apply", "-f", "-")
    machine.run(*apply, stdin=blog)
    until("the site has HTTPS", lambda: request(f"https://{machine.address}/", host=host, tls=ca.trust).text == "b")
    redirect = request(f"http://{machine.address}/a", host=host)
    check_equal("its redirect", (redirect.status, redirect.headers["location"]), (308, f"https://{host}/a"))
    site.stop()
    plain = machine.attempt(*AS_USER, "skein", "serve", "./public")
    confirm("--accept-impact" in plain.stderr, "the added site does not lose its HTTPS by accident")
    serve_as_user(machine, "--accept-impact")
    passed("the user can still start the site")


def retry_after_restarts(machine: Machine, ca: Pebble) -> None:
    """The CA cannot reach this domain. The delay after the second failure is over a minute."""
    flags = ("--data-dir", "wrong")

    def has_failed(count: int) -> bool:
        return any(it["failures"] >= count for it in machine.json("cert", "list", *flags)["certificates"])

    for count in range(2, 6):
        site = start(machine, ca, "wrong.example.com", *flags)
        until(f"attempt {count} has failed", functools.partial(has_failed, count))
        site.stop()
    passed("each restart makes an attempt")
    orders = ca.count_orders()
    site = start(machine, ca, "wrong.example.com", *flags)
    site.wait_for("skein cert renew wrong.example.com")
    site.stop()
    confirm(ca.count_orders() == orders and "obtaining" not in site.log(), "a sixth attempt waits for the CA's limit")
    serve_as_user(machine, *flags)
    passed("a data directory that was created with sudo belongs to the user")


def run(bridge: Bridge) -> None:
    first, *others = (Machine(bridge, number) for number in (1, 2, 3))
    desktop = Machine(bridge, 4)
    hosts = {DOMAIN: first.address, "a.example.com": desktop.address, "b.example.com": desktop.address}
    start_resolver(bridge.gateway, hosts)
    ca = OpenPebble(bridge.box, resolver=bridge.gateway, ip=bridge.gateway)
    for name in ("public", "blog"):
        (desktop.home / name).mkdir()
    desktop.write("blog/index.html", "b")
    os.chown(desktop.home, USER, USER)
    add_a_site(desktop, ca)
    retry_after_restarts(desktop, ca)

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
