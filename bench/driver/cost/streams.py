"""The memory of an idle WebSocket, and the CPU time of a plaintext TCP stream."""

import contextlib
import http.client
import itertools
import pathlib
import resource
import socket
import time

from .. import sink
from ..process import BenchError, resident_mb
from ..proxies import Job
from ..table import OURS, Figure, Section, medians
from .servers import Proxy, Servers

WARM_UP_WEBSOCKETS, WEBSOCKETS = 50, 1000
MESSAGE_BYTES = 60_000
IDLE_SECONDS = 5
ROUNDS, ROUND_MB = 8, 250
TIMEOUT_SECONDS = 30

# The key and its digest are the example of RFC 6455, 1.3.
UPGRADE = b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n"
REQUEST = (b"GET / HTTP/1.1\r\nHost: bench\r\nSec-WebSocket-Version: 13\r\n"
           b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n" + UPGRADE)
RESPONSE = b"HTTP/1.1 101 Switching Protocols\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n" + UPGRADE
# Binary frames; the client's has a masking key (RFC 6455, 5.2).
CLIENT_FRAME = b"\x82\xfe" + MESSAGE_BYTES.to_bytes(2, "big") + b"mask" + bytes(MESSAGE_BYTES)
SERVER_FRAME = b"\x82\x7e" + MESSAGE_BYTES.to_bytes(2, "big") + bytes(MESSAGE_BYTES)


def measure(skein: pathlib.Path, folder: pathlib.Path) -> Section:
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    socket.setdefaulttimeout(TIMEOUT_SECONDS)
    with Servers(folder, Job()) as servers, socket.create_server(("127.0.0.1", servers.upstream_port)) as upstream:
        # Skein is last, so that it has released the memory of its start-up.
        proxies = {"HAProxy": servers.haproxy(), OURS: servers.skein(skein, has_websockets=True)}
        memory = {name: _kb_per_websocket(proxy, upstream) for name, proxy in proxies.items()}
    # The sink needs blocking sockets.
    socket.setdefaulttimeout(None)
    with Servers(folder, Job(tcp=True)) as servers:
        sink.start(servers.upstream_port)
        proxies = {"HAProxy": servers.haproxy(), OURS: servers.skein(skein)}
        cpu = medians([{name: _micros_per_mb(proxies[name]) for name in sorted(proxies, reverse=at % 2 == 1)}
                       for at in range(ROUNDS)])
    return Section("streams", ["HAProxy"], [Figure("resident memory per idle WebSocket", "kB", memory),
                                            Figure("CPU per MB of a TCP stream", "µs", cpu)])


def _kb_per_websocket(proxy: Proxy, upstream: socket.socket) -> float:
    resident: list[float] = []
    with contextlib.ExitStack() as sockets:
        for count in (WARM_UP_WEBSOCKETS, WEBSOCKETS):
            for _ in range(count):
                _open_websocket(proxy, upstream, sockets)
            time.sleep(IDLE_SECONDS)
            proxy.process.check()
            resident.append(resident_mb(proxy.process))
    return (resident[1] - resident[0]) * 1000 / WEBSOCKETS


def _open_websocket(proxy: Proxy, upstream: socket.socket, sockets: contextlib.ExitStack) -> None:
    """One thread can be both client and server, because a message fits into the socket buffers."""
    client = sockets.enter_context(socket.create_connection(("127.0.0.1", proxy.port)))
    client.sendall(REQUEST)
    server = sockets.enter_context(upstream.accept()[0])
    sink._head(server)
    server.sendall(RESPONSE)
    if not (head := sink._head(client)).startswith(b"HTTP/1.1 101"):
        raise BenchError(f"{proxy.process.name} refused a WebSocket: {head!r}")
    for sender, receiver, frame in ((client, server, CLIENT_FRAME), (server, client, SERVER_FRAME)):
        sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sender.sendall(frame)
        with receiver.makefile("rb") as reader:
            if reader.read(len(frame)) != frame:
                raise BenchError(f"{proxy.process.name} truncated or changed a WebSocket message")


def _micros_per_mb(proxy: Proxy) -> float:
    """The stream is an HTTP upload, so that the sink's response confirms that all of it arrived."""
    megabyte, before = bytes(1_000_000), proxy.worker_micros()
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", proxy.port, TIMEOUT_SECONDS)) as client:
        length = str(len(megabyte) * ROUND_MB)
        client.request("POST", "/", itertools.repeat(megabyte, ROUND_MB), {"Content-Length": length})
        client.getresponse()
    return (proxy.worker_micros() - before) / ROUND_MB
