#!/usr/bin/env python3
# tier: long
# area: services imports
# summary: Unchanged Python, Java and Node.js services share a port number, under imported Istio routes and policies
# needs: root ip nft unshare nsenter curl node javac
# takes: 1m
"""Runs the book shop in isolation on a server and an agent, whose resolvers know nothing about Skein."""

import ipaddress

from harness.checks import check_equal, confirm, eventually, passed
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import sandbox
from harness.traffic import Traffic
from shop import PORT, deploy, page

CURL = ("curl", "--disable", "--silent", "--max-time", "30", "--output", "/dev/null", "--write-out", "%{http_code}")
CONNECTION_FAILED = 7


def check_routes(node: Node) -> None:
    rated = eventually("the page has its parts from both machines", lambda: page(node, "ada"))
    check_equal("the pages", rated["details"]["pages"], 200)
    check_equal("the stars", rated["reviews"]["ratings"]["stars"], 4)
    eventually("the other version is up", lambda: page(node, "guest"))
    for user, version in [("ada", "v2"), ("guest", "v1")] * 5:
        check_equal(f"the version for {user}", page(node, user)["reviews"]["version"], version)
    passed("a header chooses between two instances with the same machine and port")
    client = ipaddress.ip_address(rated["details"]["client"].removeprefix("::ffff:"))
    confirm(not client.is_loopback, "a caller does not look like localhost")


def check_policies(machine: Machine) -> None:
    for caller, method, host, status in [
        ("reviews", "GET", "ratings", "200"),
        ("reviews", "GET", "ratings.skein", "200"),
        ("reviews", "GET", "ratings.default.svc.cluster.local", "200"),
        ("reviews", "POST", "ratings", "403"),
        ("productpage", "GET", "ratings", "403"),
        ("ratings", "GET", "details", "403"),
    ]:
        found = machine.skein("run", caller, "--isolate", "--", *CURL, "-X", method, f"http://{host}:{PORT}/")
        check_equal(f"{method} from {caller} to {host}", found, status)
    passed("the imported policies decide")


def check_closed(outsider: Machine, machine: Machine) -> None:
    check_equal("the edge", outsider.run(*CURL, f"http://{machine.address}:8080/"), "200")
    for client, address in [(outsider, machine.address), (machine, machine.address), (machine, "127.0.0.1")]:
        done = client.attempt(*CURL, f"http://{address}:{PORT}/")
        check_equal(f"curl's exit code from {client.name} to {address}", done.returncode, CONNECTION_FAILED)
    passed(f"neither another machine nor a local user reaches the services on {machine.name}")


def check_restart(edge: Node, restarted: Node) -> None:
    pages = Traffic(f"pages around the restart of {restarted.name}", lambda: page(edge, "ada"))
    pages.wait_for_successes(5)
    restarted.restart()
    pages.wait_for_successes(5)
    pages.finish()


def main() -> None:
    with sandbox(isolated=True) as box:
        bridge = Bridge(box)
        first, second, outsider = (Machine(bridge, number) for number in (1, 2, 3))
        server, agent = Node(first, supervised=True), Node(second, supervised=True)
        Mesh([server], [agent]).init()
        deploy(server, first, second)
        for node in (server, agent):
            check_routes(node)
            check_closed(outsider, node.host)
        check_policies(second)
        check_restart(server, agent)


if __name__ == "__main__":
    main()
