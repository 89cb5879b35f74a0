"""The upstreams: those that all meshes share, and those that a case defines."""

import asyncio
import random
import re
import ssl
import time
from asyncio import StreamReader, StreamWriter
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

IP = "127.0.0.1"


class Reply(NamedTuple):
    status: int = 200
    body: bytes = b"ok"
    delay: float = 0
    headers: Mapping[str, str] = {}


# An error that no change caused. Clients recognize it, and do not count it as harm.
NOISE = Reply(500, b"noise")
NOT_FOUND = Reply(404, b"the backend has no such path")

# From the head of a request to its reply.
Behaviour = Callable[[bytes], Reply]


def _app(head: bytes) -> Reply:
    return NOT_FOUND if re.match(rb"\w+ /api", head) else Reply()


HTTP: dict[str, Behaviour] = {
    "app": _app,
    "app2": _app,
    "api": lambda head: Reply() if re.match(rb"\w+ /api", head) else NOT_FOUND,
    "inspect": lambda head: Reply(body=head),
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
    handlers |= {it: partial(_redis, it == "primary") for it in ("primary", "replica", "replica2")}
    # Nothing listens there in the check's own network namespace.
    ports = {"dead": 9}
    for name, handler in handlers.items():
        server = await asyncio.start_server(partial(_serve, handler), IP, 0, ssl=tls if name == "app_tls" else None)
        ports[name] = server.sockets[0].getsockname()[1]
    for name in ("echo_udp", "echo_udp2"):
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(_UdpEcho, (IP, 0))
        ports[name] = transport.get_extra_info("sockname")[1]
    return {name: f"{IP}:{port}" for name, port in ports.items()}


async def start_scripted(rules: Sequence[Mapping[str, Any]]) -> asyncio.Server:
    """A backend that replies as the first rule specifies whose `when` matches the request's head."""

    def compile_rule(when: str = "", body: str = "ok", repeat: int = 1, **fields: Any) -> tuple[bytes, Reply]:
        return when.encode(), Reply(body=body.encode() * repeat, **fields)

    def behaviour(head: bytes) -> Reply:
        return next((reply for when, reply in replies if re.search(when, head, re.I | re.S)), NOT_FOUND)

    replies = [compile_rule(**it) for it in rules]
    return await asyncio.start_server(partial(_serve, partial(_http, behaviour)), IP, 0)


async def read_message(reader: StreamReader, has_body: bool = True) -> tuple[bytes, bytes]:
    """The head and the body of an HTTP/1.1 message."""
    head, body = await reader.readuntil(b"\r\n\r\n"), b""
    if has_body and b"\ntransfer-encoding: chunked" in head.lower():
        while size := int(await reader.readuntil(b"\r\n"), 16):
            body += (await reader.readexactly(size + 2))[:-2]
        while await reader.readuntil(b"\r\n") != b"\r\n":
            pass
    elif has_body and (length := re.search(rb"(?i)\ncontent-length: (\d+)", head)):
        body = await reader.readexactly(int(length[1]))
    return head, body


async def _serve(handler: Callable[..., Any], reader: StreamReader, writer: StreamWriter) -> None:
    with closing(writer), suppress(OSError, EOFError, asyncio.CancelledError):
        await handler(reader, writer)


async def _http(behaviour: Behaviour, reader: StreamReader, writer: StreamWriter) -> None:
    while b" HTTP/1.1\r\n" in (head := (await read_message(reader))[0]):
        if b"upgrade: websocket" in head.lower():
            writer.write(b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
            return await _echo(reader, writer)
        status, body, delay, headers = behaviour(head)
        if delay:
            await asyncio.sleep(delay)
        lines = "".join(f"{name}: {it}\r\n" for name, it in {**headers, "content-length": len(body)}.items())
        writer.write(f"HTTP/1.1 {status} \r\n{lines}\r\n".encode() + (b"" if head.startswith(b"HEAD") else body))


async def _redis(is_primary: bool, reader: StreamReader, writer: StreamWriter) -> None:
    replies = {
        b"PING": b"+PONG",
        b"INFO": b"role:master" if is_primary else b"role:slave",
        b"SET": b"+OK" if is_primary else b"-READONLY",
    }
    while (words := (await reader.readline()).split()) and words[0] != b"QUIT":
        is_refused = words[0] == b"AUTH" and words[-1] not in (b"current", b"next")
        writer.write((b"-WRONGPASS" if is_refused else replies.get(words[0], b"+OK")) + b"\r\n")


async def _echo(reader: StreamReader, writer: StreamWriter) -> None:
    while data := await reader.read(4096):
        writer.write(data)


class _UdpEcho(asyncio.DatagramProtocol):
    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, address: Any) -> None:
        self._transport.sendto(data, address)
