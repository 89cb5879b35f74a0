#!/usr/bin/env python3
# tier: ci
# area: services
# summary: Outside hosts, their names and the egress list, for an isolated command and for a container
# needs: root ip nft unshare nsenter
"""The check is the outside host, on the bridge. It also plays the application, with sockets made in the workload."""

import contextlib
import ctypes
import errno
import signal
import socket
import struct
import sys
import threading
from collections.abc import Callable, Iterator
from socket import AF_INET, AF_INET6, SOCK_DGRAM, SOCK_STREAM

from harness.checks import TIMEOUT_SECONDS, check, check_equal, confirm, eventually, passed, until
from harness.hosts import Process
from harness.machines import Bridge, Machine
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox
from services.containers.engine import Container, Engine

HOST, OTHER, THIRD, HOST_V6 = "10.88.0.254", "10.88.0.253", "10.88.0.251", "fd00:88::fe"
NAMES = {"files.cdn.test": HOST, "new.cdn.test": THIRD, "other.test": OTHER, "late.test": OTHER, "web.corp.test": OTHER}
DENIED = (errno.EHOSTUNREACH, errno.EACCES, errno.EPERM)
ISOLATE = ("skein", "run", "web", "--isolate", "--")
# How Docker reaches its resolver.
ENGINE_RULES = """table ip nat { chain OUTPUT {
    type nat hook output priority -100; ip daddr 127.0.0.11 udp dport 53 dnat to 127.0.0.11:5300
}; }"""
SEND_AND_EXIT = f"""
import os, socket
for size in [4_000_000] + [10] * 50:
    with socket.create_connection(("{HOST}", 2003)) as stream:
        stream.sendall(bytes(size))
    socket.socket(type=socket.SOCK_DGRAM).sendto(b"x", ("{HOST}", 2003))
os._exit(0)
"""


@contextlib.contextmanager
def inside(pid: int) -> Iterator[None]:
    setns = ctypes.CDLL(None).setns
    with open("/proc/thread-self/ns/net") as own, open(f"/proc/{pid}/ns/net") as other:
        check_equal("setns", setns(other.fileno(), 0), 0)
        try:
            yield
        finally:
            setns(own.fileno(), 0)


def new_socket(ip: str, kind: int) -> socket.socket:
    return socket.socket(AF_INET6 if ":" in ip else AF_INET, kind)


def listen(ip: str, port: int, kind: int = SOCK_STREAM) -> socket.socket:
    server = new_socket(ip, kind)
    server.bind((ip, port))
    if kind == SOCK_STREAM:
        server.listen(1024)
    return server


def connect(pid: int, ip: str, port: int, kind: int = SOCK_STREAM) -> socket.socket:
    with inside(pid):
        client = new_socket(ip, kind)
    client.connect((ip, port))
    return client


def resolve(pid: int, name: str) -> str:
    with inside(pid):
        return socket.gethostbyname(name)


def error_of(action: Callable[..., object], *arguments: object) -> int | None:
    try:
        action(*arguments)
    except OSError as error:
        return error.errno
    return 0


def exchange(client: socket.socket) -> bytes:
    client.send(b"x")
    return client.recv(1)


def carries(one: socket.socket, other: socket.socket) -> bool:
    return one.send(b"a") == 1 and other.recv(1) == b"a" and other.send(b"b") == 1 and one.recv(1) == b"b"


def wire_name(name: str) -> bytes:
    return b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) + b"\0"


def serve_names(server: socket.socket) -> None:
    def serve() -> None:
        while True:
            query, client = server.recvfrom(512)
            end = query.index(0, 12) + 1
            ip = {wire_name(name): ip for name, ip in NAMES.items()}.get(query[12:end])
            count = int(bool(ip) and query[end + 1] == 1)
            head = query[:2] + struct.pack("!5H", 0x8180 if ip else 0x8183, 1, count, 0, 0)
            record = struct.pack("!3HIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(ip) if count else b""
            server.sendto(head + query[12 : end + 4] + record, client)

    server.settimeout(None)
    threading.Thread(target=serve, daemon=True).start()


def set_egress(node: Node, entries: list[str] | None) -> None:
    field = "" if entries is None else f", egress: {entries}"
    service = f"{{ kind: Service, name: web{field} }}"
    until("the Service is applied", lambda: node.apply(service, "--wait", "--accept-impact"))


def check_relay(pid: int, ip: str) -> None:
    with listen(ip, 7000) as server, listen(ip, 7000, SOCK_DGRAM) as datagrams:
        client, accepted = connect(pid, ip, 7000), server.accept()[0]
        check(carries(accepted, client), "the server cannot send first")
        client.shutdown(socket.SHUT_WR)
        check_equal("the end of the request", accepted.recv(1), b"")
        accepted.send(b"x")
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        accepted.close()
        check_equal("the response", (client.recv(1), error_of(client.recv, 1)), (b"x", errno.ECONNRESET))
        client = connect(pid, ip, 7000, SOCK_DGRAM)
        for payload in (b"", b"odd", b"large" * 10_000):
            client.send(payload)
            datagrams.sendto(*datagrams.recvfrom(65_535))
            check(client.recv(65_535) == payload, "a datagram was changed")
    check_equal("a closed TCP port", error_of(connect, pid, ip, 7000), errno.ECONNREFUSED)
    check_equal("a closed UDP port", error_of(exchange, client), errno.ECONNREFUSED)
    passed(f"half-closes, resets, datagrams and refusals are relayed for {ip}")


def check_exit(machine: Machine) -> None:
    with listen(HOST, 2003) as server, listen(HOST, 2003, SOCK_DGRAM) as datagrams:
        sender = machine.start("sender", *ISOLATE, sys.executable, "-ISc", SEND_AND_EXIT)
        sizes = [len(server.accept()[0].makefile("rb").read() + datagrams.recv(1)) for _ in range(51)]
        check_equal("the sender's exit code", sender.wait(TIMEOUT_SECONDS), 0)
    confirm(sizes == [4_000_001] + [11] * 50, "all arrives that a command sends just before it exits")


def check_machine(pid: int, node: Node) -> None:
    with inside(node.process.pid):
        server = listen("0.0.0.0", 7001)
    for ip in ("127.0.0.1", "127.77.0.1", "0.0.0.0"):
        check_equal(f"a connection to {ip}", error_of(connect, pid, ip, 7001), errno.ECONNREFUSED)
    with connect(pid, node.ip, 7001):
        confirm(server.accept()[1][0] == node.ip, "the machine is reached at its address, and never from loopback")


def check_egress(node: Node, holders: dict[int, Process]) -> None:
    server = listen("0.0.0.0", 443)
    pairs = {
        (pid, name): (connect(pid, resolve(pid, name), 443), server.accept()[0])
        for pid in holders
        for name in ("files.cdn.test", "other.test")
    }
    set_egress(node, ["*.cdn.test:443", "*.test:444", "10.88.0.252/31:80-90", "[fd00:88::/64]:80"])
    for pid, holder in holders.items():
        until("the list applies", lambda pid=pid: error_of(connect, pid, OTHER, 443) in DENIED)
        holder.wait_for(f"denied egress to {OTHER}:443 (")
        check(carries(*pairs[pid, "files.cdn.test"]), "a permitted connection was cut")
        check_equal("an unlisted connection", error_of(exchange, pairs[pid, "other.test"][0]), errno.ECONNRESET)
        for target in [(HOST, 80), (HOST_V6, 443)]:
            check(error_of(exchange, connect(pid, *target, SOCK_DGRAM)) in DENIED, f"UDP reaches {target}")
        for target in [(OTHER, 85), (HOST_V6, 80), (resolve(pid, "new.cdn.test"), 443)]:
            check(error_of(connect, pid, *target) in (0, errno.ECONNREFUSED), f"{target} is denied")
        passed(f"{holder.name} enforces and logs a new list")


def attach_container(bridge: Bridge, machine: Machine) -> tuple[int, Callable[[], Process], Process]:
    engine = Engine(bridge, machine)
    resolv_conf = machine.write("container-resolv.conf", "nameserver 127.0.0.11\n")
    container = Container(engine, "web", "service=web", ResolvConfPath=str(resolv_conf))
    pid = container.process.pid
    container.host.ip("address add fd00:88::2/64 dev eth0 nodad")
    with inside(pid):
        serve_names(listen("127.0.0.11", 5300, SOCK_DGRAM))
        own = listen("0.0.0.0", 7002)
    inbound = [(socket.create_connection((container.host.address, 7002)), own.accept()[0]) for _ in range(2)]
    with listen(HOST, 7002) as server:
        client, accepted = connect(pid, HOST, 7002), server.accept()[0]
    container.host.run("nft", "-f", "-", stdin=ENGINE_RULES)
    resolver = connect(pid, "127.0.0.11", 53, SOCK_DGRAM)

    def finds_service() -> bool:
        resolver.send(struct.pack("!6H", 1, 0x100, 1, 0, 0, 0) + wire_name("web.skein") + b"\0\1\0\1")
        return resolver.recv(512)[-4] == 240

    def watch() -> Process:
        return machine.start("watcher", "skein", "docker", f"--engine={engine.path}")

    check(not finds_service(), "the engine's resolver knows the Service")
    watcher = watch()
    watcher.wait_for("accepted by the node")
    confirm(finds_service(), "a resolver's earlier socket is redirected, ahead of the engine's rule")
    errors = {error_of(exchange, end) for end in (inbound[0][0], inbound[1][1])}
    confirm(errors == {errno.ECONNRESET}, "earlier inbound connections are cut, whichever side sends")
    confirm(carries(accepted, client), "an earlier outbound connection survives")
    return pid, watch, watcher


def start_node(box: Sandbox, bridge: Bridge) -> Node:
    box.replace_file("/etc/resolv.conf", "nameserver 127.0.0.11\nsearch corp.test\noptions timeout:30\n")
    box.replace_file("/etc/nsswitch.conf", "hosts: files dns\n")
    for address in (f"{OTHER}/24", f"{THIRD}/24", f"{HOST_V6}/64 nodad"):
        box.ip(f"address add {address} dev {bridge.DEVICE}")
    node = Node(Machine(bridge, 1))
    node.start("init", "--advertise", node.ip)
    set_egress(node, None)
    with inside(node.process.pid):
        serve_names(listen("127.0.0.11", 53, SOCK_DGRAM))
    return node


def main() -> None:
    with sandbox(isolated=True) as box:
        socket.setdefaulttimeout(TIMEOUT_SECONDS)
        bridge = Bridge(box)
        node = start_node(box, bridge)
        machine = node.host
        confirm(not machine.run(*ISOLATE, "ip", "-6", "route", "show", "default"), "IPv6 needs the machine to have it")
        machine.ip("address add fd00:88::1/64 dev eth0 nodad")
        run = machine.start("run", *ISOLATE, "sh", "-c", "echo $$; exec sleep infinity")
        command = int(until("the command starts", run.output))
        container, watch, watcher = attach_container(bridge, machine)
        for ip in (HOST, HOST_V6):
            check_relay(command, ip)
        check_exit(machine)
        check_machine(command, node)
        address = resolve(command, "web.skein")
        confirm(resolve(command, "web.corp.test") == OTHER, "a Service does not capture a name in the search domain")
        check_egress(node, {command: run, container: watcher})

        watcher.stop(signal.SIGKILL)
        confirm(error_of(exchange, connect(container, HOST, 80, SOCK_DGRAM)) in DENIED, "it holds without the watcher")
        watch().wait_for("accepted by the node")
        resolve(container, "late.test")
        confirm(error_of(connect, container, HOST, 444) == errno.ECONNREFUSED, "a new watcher keeps what was learned")

        for entries, results in [([], DENIED), (None, [errno.ECONNREFUSED])]:
            set_egress(node, entries)
            eventually(
                f"the list {entries} applies",
                lambda results=results: all(error_of(connect, it, HOST, 444) in results for it in (command, container)),
            )
        node.kill()
        confirm(resolve(command, "web.skein") == address, "a Service keeps its address without the node")
        check_relay(command, resolve(command, "late.test"))


if __name__ == "__main__":
    main()
