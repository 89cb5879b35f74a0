#!/usr/bin/env python3
# tier: ci
# area: services
# summary: Look-ups across a node's restart, short names, and an isolated sender that exits at once
# needs: root ip unshare nft curl dig dnsmasq=apt:dnsmasq-base
"""Checks the names of services with real resolvers, on the machine's network and in a workload."""

import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from harness.checks import TIMEOUT_SECONDS, check_equal, eventually, passed, until
from harness.manual import code_blocks
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox

IP, DNS = "10.88.0.1", "127.77.0.1"
CURL = ("curl", "--disable", "--silent", "--show-error", "--max-time", "30")
SHARED, ISOLATED = ("skein", "run", "web", "--"), ("skein", "run", "web", "--isolate", "--")
QUERY = b"\0\7\1\0\0\1\0\0\0\0\0\0\3api\5skein\0\0\1\0\1"
LINES = 200
CONFIG = """
{ kind: Service, name: web }
---
{ kind: Service, name: api }
---
{ kind: Service, name: log, protocol: tcp, ports: [{ name: lines, port: 5140 }] }
---
{ kind: VirtualHost, name: api, domains: [api.skein], routes: [{ respond: { status: 200, body: from-api } }] }
"""
RECEIVER = """
import socket
server = socket.create_server(("", 5140), backlog=1024)
while True:
    with server.accept()[0] as client:
        print(client.makefile().read(), end="", flush=True)
"""
SENDER = f"""
import socket
for number in range({LINES}):
    with socket.create_connection(("log-0.log.default", 5140)) as connection:
        connection.sendall(b"%d\\n" % number)
"""


def ask() -> socket.socket:
    """Sends a query for api.skein, which is never repeated."""
    client = socket.socket(type=socket.SOCK_DGRAM)
    client.settimeout(TIMEOUT_SECONDS)
    client.connect((DNS, 53))
    client.send(QUERY)
    return client


def response(client: socket.socket) -> bytes:
    with client:
        return client.recv(512)


def check_restart(node: Node) -> None:
    expected, done = response(ask()), threading.Event()

    def keep_asking() -> None:
        while not done.wait(0.002):
            check_equal("a response during the restart", response(ask()), expected)

    with ThreadPoolExecutor() as pool:
        asking = pool.submit(keep_asking)
        try:
            node.restart()
        finally:
            done.set()
        asking.result()
    node.stop(signal.SIGKILL)
    queued = ask()
    node.start()
    check_equal("the response to a query that waited for the node", response(queued), expected)
    passed("a restart changes no response, and loses no query")


def check_dnsmasq(box: Sandbox, address: str) -> None:
    [recipe] = [it for it in code_blocks("services/names.md", {}) if it.startswith("# /etc/dnsmasq.d/")]
    config = box.write("dnsmasq.conf", recipe)
    box.start("dnsmasq", "dnsmasq", "--no-daemon", "--no-resolv", "--stop-dns-rebind", f"--conf-file={config}")
    look_up = ("dig", "+short", "@127.0.0.1", "api.skein")
    eventually("dnsmasq resolves a service beside the node", lambda: box.run(*look_up).strip() == address)


def check_workload(box: Sandbox) -> None:
    urls = [f"http://{host}/" for host in ("api", "api.skein", "api.default", "api.default.svc.cluster.local")]
    check_equal("the responses", box.run(*ISOLATED, *CURL, "--header", "host: web.skein", *urls), "from-api" * 4)
    passed("a workload reaches a service by all its names, whatever the Host header")
    flags = ("--isolate", "--name", "log-0", "--port", "lines=5140")
    receiver = box.start("log", "skein", "run", "log", *flags, "--", sys.executable, "-c", RECEIVER)
    srv = (*ISOLATED, "dig", "+short", "SRV", "_lines._tcp.log")
    eventually("SRV lists the instance", lambda: "5140 log-0.log.default.svc.cluster.local." in box.run(*srv))
    box.run(*ISOLATED, sys.executable, "-c", SENDER)
    eventually("every line arrives", lambda: sorted(map(int, receiver.output().split())) == list(range(LINES)))


def main() -> None:
    with sandbox(isolated=True) as box:
        box.ip(f"address add {IP}/32 dev lo")
        box.replace_file("/etc/resolv.conf", f"nameserver {DNS}\nsearch default.skein\n")
        box.replace_file("/etc/nsswitch.conf", "hosts: files dns\n")
        node = Node(box, supervised=True).start("init", "--advertise", IP)
        until("the services are applied", lambda: node.apply(CONFIG, "--wait"))
        address = until("api has an address", lambda: box.run("dig", "+short", f"@{DNS}", "api.skein").strip())
        proxied = box.run(*SHARED, *CURL, "--noproxy", "localhost", "http://api/", f"http://{address}/")
        check_equal("the responses", proxied, "from-api" * 2)
        passed("the proxy port takes a service's short name and its address")
        check_dnsmasq(box, address)
        check_restart(node)
        check_workload(box)


if __name__ == "__main__":
    main()
