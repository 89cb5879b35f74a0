"""The load, and the harm that it sees."""

import asyncio
import random
import socket
import ssl
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple

from backends import NOISE, read_message
from harness.checks import Failure, check
from harness.nodes import Node

# Where the service default/web, on each node, relays connections to the node's proxy port.
CALLER_PORT = 9000
PING = b"ping\n"


@dataclass(frozen=True)
class ClientSpec:
    # Requests a second, to each node. With 0 there is only one, after the command has ended.
    rate: float
    port: str
    protocol: Literal["http", "tcp", "udp"] = "http"
    nodes: Sequence[str] = ("n1", "n2", "n3")
    # Calls this service, in place of `host` and `port`.
    service: str = ""
    host: str = "shop.test"
    method: str = "GET"
    path: str = "/"
    headers: Mapping[str, str] = field(default_factory=dict)
    status: int = 200
    # The highest TLS version; empty for plaintext.
    tls: str = ""
    pooled: bool = True
    # A request that takes more seconds is harmed. The client keeps waiting, so that the node sees no error.
    slow_after: float = 5


class Harm(NamedTuple):
    sent_at: float
    error: str


class Client:
    """Sends requests to one node, whether or not the earlier ones have ended."""

    def __init__(self, name: str, spec: ClientSpec, node: Node, namespace: str, ca: Path) -> None:
        self.name, self.spec, self.node = name, spec, node.name
        self.harms: list[Harm] = []
        self._address = (node.ip, CALLER_PORT if spec.service else int(spec.port))
        self._request = PING if spec.protocol != "http" else _http_request(spec, namespace)
        self._tls = ssl.create_default_context(cafile=ca) if spec.tls else None
        if self._tls:
            self._tls.maximum_version = ssl.TLSVersion[spec.tls]
        self._pool: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
        self._tasks: list[asyncio.Task[object]] = []
        self._requests: list[asyncio.Task[bool]] = []

    def start(self) -> None:
        if self.spec.rate:
            self._tasks.append(asyncio.create_task(self._send_steadily()))

    def close(self) -> None:
        for task in (*self._tasks, *self._requests):
            task.cancel()
        for _, writer in self._pool:
            writer.close()

    async def succeeds_within(self, seconds: float) -> bool:
        """Sends extra requests until one succeeds, and waits for the result of all earlier requests."""
        deadline, earlier = time.monotonic() + seconds, list(self._requests)
        while not (has_succeeded := await self._send()) and time.monotonic() < deadline:
            await asyncio.sleep(0.5)
        await asyncio.gather(*earlier)
        return has_succeeded

    async def _send_steadily(self) -> None:
        while True:
            await asyncio.sleep(random.uniform(0.5, 1.5) / self.spec.rate)
            self._requests.append(asyncio.create_task(self._send()))

    async def _send(self) -> bool:
        sent_at, attempt = time.monotonic(), asyncio.create_task(self._attempt())
        self._tasks.append(attempt)
        await asyncio.wait([attempt], timeout=self.spec.slow_after)
        if error := attempt.result() if attempt.done() else f"no response within {self.spec.slow_after} s":
            self.harms.append(Harm(sent_at, error))
        return not error

    async def _attempt(self) -> str:
        """Returns the error, if any."""
        try:
            await (self._over_udp() if self.spec.protocol == "udp" else self._over_tcp())
        except (OSError, EOFError, Failure) as error:
            return str(error) or type(error).__name__
        return ""

    async def _over_udp(self) -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.setblocking(False)
            udp.connect(self._address)
            udp.send(PING)
            check(await asyncio.get_running_loop().sock_recv(udp, 100) == PING, "wrong echo")

    async def _over_tcp(self) -> None:
        if self._pool:
            # A server may close an idle connection at any time (RFC 9112, 9.5).
            with suppress(OSError, EOFError):
                return await self._exchange(*self._pool.pop())
        name = self.spec.host if self._tls else None
        await self._exchange(*await asyncio.open_connection(*self._address, ssl=self._tls, server_hostname=name))

    async def _exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_reusable = False
        try:
            writer.write(self._request)
            if self.spec.protocol == "tcp":
                check(await reader.readexactly(len(PING)) == PING, "wrong echo")
                is_reusable = True
            else:
                head, body = await read_message(reader)
                status, is_reusable = int(head[9:12]), b"connection: close" not in head.lower()
                check(status == self.spec.status or body == NOISE.body, f"{status} {body[:100].decode().strip()}")
        finally:
            if is_reusable and self.spec.pooled:
                self._pool.append((reader, writer))
            else:
                writer.close()


def _http_request(spec: ClientSpec, namespace: str) -> bytes:
    host = f"{spec.service}.{namespace}.skein" if spec.service else spec.host
    target = f"http://{host}{spec.path}" if spec.service else spec.path
    body = "x" * 200 if spec.method == "POST" else ""
    headers = {"host": host, **spec.headers} | ({"content-length": str(len(body))} if body else {})
    lines = [f"{spec.method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    return "\r\n".join([*lines, "", body]).encode()
