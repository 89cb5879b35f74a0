#!/usr/bin/env python3
# tier: ci
# area: proxy operations
# summary: Restarts lose no connection or datagram, with a stand-in for systemd
# needs: ip unshare
"""Restarts a node under traffic, with a stand-in for systemd's descriptor store.

No connection or datagram may be lost in a restart, whatever the number of workers, and an address that the node gives
up must become free.
"""

import signal
import socket
import threading

from harness.addresses import is_refused, loopback_block
from harness.checks import TIMEOUT_SECONDS, check, confirm, until
from harness.nodes import DEFAULT_PORTS, LoopbackNode, Node
from harness.sandbox import sandbox
from harness.traffic import Traffic

HOST = f"{loopback_block()}.1"
WEB, ECHO, UPSTREAM, CLIENT, PEER, ADMIN = 18080, 18053, 18054, 2379, 2380, 9901


def start(node: Node, workers: int) -> None:
    node.start("node", f"--workers={workers}").wait_until_ready()


def apply(node: Node, web_port: int) -> None:
    documents = [
        f"{{kind: Listener, name: web, bind: ':{web_port}', protocol: http}}",
        "{kind: VirtualHost, name: site, domains: ['*'], routes: [{respond: {status: 200}}]}",
        f"{{kind: Listener, name: echo, bind: ':{ECHO}', protocol: udp, to: echo, idle_timeout: 1s}}",
        f"{{kind: Cluster, name: echo, endpoints: ['{HOST}:{UPSTREAM}']}}",
    ]
    # Moving the only site to another port is an outage, which is intended here.
    node.apply("\n---\n".join(documents), "--wait", "--accept-impact")


def stored(node: Node, port: int) -> int:
    return sum(name.removesuffix("/udp").endswith(f"_{port}") for name, _ in node.store.stored)


def send_request(port: int, path: str = "/") -> socket.socket:
    connection = socket.create_connection((HOST, port), TIMEOUT_SECONDS)
    connection.sendall(f"GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n".encode())
    return connection


def has_response(connection: socket.socket, start: bytes = b"HTTP/1.1 200") -> bool:
    with connection:
        return connection.recv(4096).startswith(start)


def send_datagram() -> socket.socket:
    client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    client.settimeout(TIMEOUT_SECONDS)
    client.sendto(b"ping", (HOST, ECHO))
    return client


def echo(upstream: socket.socket) -> None:
    while True:
        upstream.sendto(*upstream.recvfrom(64))


def check_queues(node: Node) -> None:
    """Clients that arrive while no process runs are served by the next."""
    for how, workers, sockets in ((signal.SIGTERM, 2, 2), (signal.SIGKILL, 3, 3), (signal.SIGTERM, 1, 3)):
        node.stop(how)
        requests = [send_request(WEB) for _ in range(30)]
        datagrams = [send_datagram() for _ in range(30)]
        admin, client = send_request(ADMIN, "/ready"), send_request(CLIENT, "/health")
        confirm(is_refused(HOST, PEER), "the peer port refuses connections while the node is down")
        start(node, workers)
        is_served = all(map(has_response, requests)) and all(has_response(it, b"ping") for it in datagrams)
        confirm(is_served, f"after {how.name}, {workers} workers serve all queued requests and datagrams")
        confirm(has_response(admin, b"HTTP/1.1") and has_response(client, b"HTTP/1.1"), "so do the node's ports")
        confirm(stored(node, WEB) == stored(node, ECHO) == sockets, f"each listener has {sockets} stored sockets")


def check_traffic(node: Node) -> None:
    def send() -> None:
        check(has_response(send_request(WEB)), "no response")

    clients = [Traffic(f"requests of client {number} in three restarts", send, 0.002) for number in range(4)]
    for _ in range(3):
        node.stop()
        start(node, 3)
        for client in clients:
            client.wait_for_successes(25)
    for client in clients:
        client.finish()


def check_changes(node: Node) -> None:
    apply(node, WEB + 1)
    confirm(is_refused(HOST, WEB) and has_response(send_request(WEB + 1)), "a listener that moves closes its old port")
    node.skein("config", "delete", "Listener/echo", "--timeout=30s")
    apply(node, WEB)
    confirm(has_response(send_request(WEB)) and has_response(send_datagram(), b"ping"), "closed ports open again")
    node.stop(signal.SIGTERM)
    node.ports["admin"] += 1
    start(node, 3)
    confirm(is_refused(HOST, ADMIN) and not is_refused(HOST, ADMIN + 1), "a port that moves in a restart closes too")
    until("only the sockets in use are stored", lambda: len(node.store.stored) == 3 + 3 + 2)


def main() -> None:
    with sandbox(isolated=True) as box:
        upstream = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        upstream.bind((HOST, UPSTREAM))
        threading.Thread(target=echo, args=[upstream], daemon=True).start()
        node = LoopbackNode(box, "n1", HOST, ports=DEFAULT_PORTS, supervised=True)
        start(node, 2)
        apply(node, WEB)
        check_queues(node)
        check_traffic(node)
        check_changes(node)


if __name__ == "__main__":
    main()
