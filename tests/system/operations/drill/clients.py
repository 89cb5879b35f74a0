"""Steady traffic in every protocol. HTTP and gRPC enter at n1, and TCP and UDP at the agent."""

import functools
import socket
from collections.abc import Callable

import grpc
from harness.checks import Failure, check, check_equal, until
from harness.client import request
from harness.traffic import Traffic
from testbed import Testbed

HTTP_HOSTS = ("shop", "probed", "unprobed", "pair", "search", "web", "guarded", "reports", "moved")
PAUSE_SECONDS = 0.3


def get(ip: str, name: str) -> None:
    check_equal("the status", request(f"http://{ip}:8080/", host=f"{name}.test", seconds=15).status, 200)


def get_over_http2(bed: Testbed) -> None:
    flags = "--silent --show-error --fail --http2 --max-time 15 --cacert ca.pem".split()
    bed.box.run("curl", *flags, "--resolve", f"payments.test:8443:{bed.n1.ip}", "https://payments.test:8443/")


def grpc_caller(ip: str, name: str) -> Callable[[], None]:
    options = [("grpc.default_authority", f"{name}.test"), ("grpc.max_reconnect_backoff_ms", 1000)]
    echo = grpc.insecure_channel(f"{ip}:8080", options).unary_unary("/drill.Shop/Echo")

    def call() -> None:
        try:
            echo(b"hello", timeout=15)
        except grpc.RpcError as error:
            raise Failure(str(error)) from None

    return call


def exchange(kind: socket.SocketKind, address: tuple[str, int]) -> None:
    with socket.socket(type=kind) as client:
        # A lost datagram must not hold up the next for long.
        client.settimeout(15 if kind == socket.SOCK_STREAM else 0.5)
        client.connect(address)
        client.send(b"hello\n")
        check_equal("the echo", client.recv(100), b"hello\n")


def start_traffic(bed: Testbed) -> list[Traffic]:
    """Returns once every client has had some successes."""
    senders: dict[str, Callable[[], None]] = {
        **{name: functools.partial(get, bed.n1.ip, name) for name in HTTP_HOSTS},
        **{name: grpc_caller(bed.n1.ip, name) for name in ("cart", "orders")},
        "payments": functools.partial(get_over_http2, bed),
        "postgres": functools.partial(exchange, socket.SOCK_STREAM, (bed.a1.ip, 5432)),
        "syslog": functools.partial(exchange, socket.SOCK_DGRAM, (bed.a1.ip, 5140)),
    }
    traffic = [Traffic(f"requests to {name}", send, PAUSE_SECONDS) for name, send in senders.items()]
    for it in traffic:
        until(f"some {it.name} succeed", lambda it=it: check(len(it.successes()) >= 3, str(it.errors()[-1:])) is None)
    return traffic
