"""The upstreams, which all meshes share."""

import asyncio
import random
import re
import ssl
import time
from asyncio import StreamReader, StreamWriter
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

IP = "127.0.0.1"


class Reply(NamedTuple):
    status: int = 200
    body: bytes = b"ok"
    delay: float = 0


# An error that no change caused. Clients recognize it, and do not count it as harm.
NOISE = Reply(500, b"noise")
NOT_FOUND = Reply(404, b"the backend has no such path")

Behaviour = Callable[[bytes], Reply]


def _app(path: bytes) -> Reply:
    return NOT_FOUND if path.startswith(b"/api") else Reply()


HTTP: dict[str, Behaviour] = {
    "app": _app,
    "app2": _app,
    "api": lambda path: Reply() if path.startswith(b"/api") else NOT_FOUND,
    "broken": lambda _: Reply(500, b"the backend is broken"),
    "flaky": lambda _: NOISE if random.random() < 0.1 else Reply(),
    "bursts": lambda _: NOISE if time.monotonic() % 17 < 1.5 else Reply(),
    "slow": lambda _: Reply(delay=0.8),
    "slow_quarter": lambda _: Reply(delay=0.4 if random.random() < 0.25 else 0),
    "long_poll": lambda _: Reply(delay=20),
}


async def start(certificates: Path) -> dict[str, str]:
    """Returns the address of each backend. They serve until the event loop ends."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificates / "shop.pem", certificates / "shop.key")
    handlers: dict[str, Any] = {name: partial(_http, behaviour) for name, behaviour in HTTP.items()}
    handlers |= {"app_tls": handlers["app"], "echo": _echo, "echo2": _echo, "silent": lambda reader, _: reader.read()}
    # Nothing listens there in the check's own network namespace.
    ports = {"dead": 9}
    for name, handler in handlers.items():
        server = await asyncio.start_server(partial(_serve, handler), IP, 0, ssl=tls if name == "app_tls" else None)
        ports[name] = server.sockets[0].getsockname()[1]
    for name in ("echo_udp", "echo_udp2"):
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(_UdpEcho, (IP, 0))
        ports[name] = transport.get_extra_info("sockname")[1]
    return {name: f"{IP}:{port}" for name, port in ports.items()}


async def read_message(reader: StreamReader) -> tuple[bytes, bytes]:
    """The head and the body of an HTTP/1.1 message that is not chunked."""
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"(?i)\ncontent-length: (\d+)", head)
    return head, await reader.readexactly(int(length[1]) if length else 0)


async def _serve(handler: Callable[..., Any], reader: StreamReader, writer: StreamWriter) -> None:
    with closing(writer), suppress(OSError, EOFError, asyncio.CancelledError):
        await handler(reader, writer)


async def _http(behaviour: Behaviour, reader: StreamReader, writer: StreamWriter) -> None:
    while b" HTTP/1.1\r\n" in (head := (await read_message(reader))[0]):
        if b"upgrade: websocket" in head.lower():
            writer.write(b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
            return await _echo(reader, writer)
        status, body, delay = behaviour(head.split(b" ", 2)[1])
        if delay:
            await asyncio.sleep(delay)
        writer.write(b"HTTP/1.1 %d \r\ncontent-length: %d\r\n\r\n%b" % (status, len(body), body))


async def _echo(reader: StreamReader, writer: StreamWriter) -> None:
    while data := await reader.read(4096):
        writer.write(data)


class _UdpEcho(asyncio.DatagramProtocol):
    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, address: Any) -> None:
        self._transport.sendto(data, address)
