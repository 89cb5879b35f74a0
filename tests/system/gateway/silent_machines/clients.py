"""Requests and streams over HTTP/1.1 and HTTP/2, each on its own connection, and the record of what each one got."""

import asyncio
import contextlib
import ipaddress
import itertools
import math
import re
import time
from dataclasses import dataclass, field
from random import Random

import h2.connection
import h2.events
from configs import PROXY_PORT
from scenario import Scenario
from testbed import CLIENT_NETWORK

UPGRADE = (
    "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n"
    "sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
)
EMPTY_MASKED_FRAME = b"\x81\x80mask"
UPLOAD_BYTES = 12 << 20
SOURCES = [str(it) for it in ipaddress.ip_network(CLIENT_NETWORK)]


@dataclass
class Exchange:
    """Its `kind` is a method, `upload`, or a stream: `events` or `websocket`. Times are on the monotonic clock."""

    id: int
    kind: str
    # The seconds that the application takes before it reads the body and responds.
    work: float = 0
    # Each second, the application sends on a busy event stream, and the client on a busy WebSocket.
    busy: bool = False
    start: float = field(default_factory=time.monotonic)
    end: float = math.inf
    status: int = 0
    # For a HEAD, the header in which the application repeats its body.
    body: bytes = b""
    arrivals: list[float] = field(default_factory=list)
    error: str = ""

    @property
    def is_stream(self) -> bool:
        return self.kind in ("events", "websocket")

    @property
    def machine(self) -> str:
        found = re.search(rb"m\d", self.body) if self.status in (101, 200) else None
        return found[0].decode() if found else ""

    @property
    def release(self) -> tuple[str, str] | None:
        """The machine and the release that responded, with any status."""
        found = re.fullmatch(r"(m\d) (release-\d)", self.body.decode(errors="replace"))
        return (found[1], found[2]) if found else None

    @property
    def failed(self) -> bool:
        return bool(self.error) or not self.machine

    @property
    def woke(self) -> bool:
        return b"wake" in self.body

    def receive(self, data: bytes) -> None:
        if data:
            self.body += data
            self.arrivals.append(time.monotonic())

    def describe(self, origin: float) -> str:
        outcome = self.error or (self.body[:70].decode(errors="replace").strip() if self.failed else "")
        times = f"from {self.start - origin:.1f} to {self.end - origin:.1f} s"
        return f"{'busy ' * self.busy}{self.kind} {self.id} {times}: {self.status} {self.machine} {outcome}".rstrip()


class Clients:
    def __init__(self, scenario: Scenario, address: str) -> None:
        self.exchanges: list[Exchange] = []
        self.tasks: dict[int, asyncio.Task[None]] = {}
        self._scenario, self._address = scenario, address
        self._random, self._ids = Random(str(scenario)), itertools.count()

    def start(self, kind: str, patience: float | None, work: float = 0, busy: bool = False) -> Exchange:
        """The client gives up `patience` seconds after the response was due."""
        exchange = Exchange(next(self._ids), kind, work, busy)
        self.exchanges.append(exchange)
        self.tasks[exchange.id] = asyncio.create_task(self._run(exchange, patience and patience + work))
        return exchange

    def start_requests(self, count: int, patience: float, work: float = 0.3) -> list[Exchange]:
        return [self.start(self._random.choice(self._scenario.methods), patience, work) for _ in range(count)]

    async def wait(self, exchanges: list[Exchange]) -> None:
        await asyncio.gather(*(self.tasks[it.id] for it in exchanges))

    async def _run(self, it: Exchange, seconds: float | None) -> None:
        method = "GET" if it.is_stream else "POST" if it.kind == "upload" else it.kind
        target = f"/{it.kind.lower()}?id={it.id}&work={it.work}{'&busy=1' * it.busy}"
        is_h2 = self._scenario.downstream == "h2" and it.kind not in ("websocket", "upload")
        try:
            async with asyncio.timeout(seconds):
                source = self._random.choice(SOURCES), 0
                reader, writer = await asyncio.open_connection(self._address, PROXY_PORT, local_addr=source)
                with contextlib.closing(writer):
                    await (http2 if is_h2 else http1)(it, method, target, reader, writer)
        except TimeoutError:
            it.error = "the client gave up"
        except (OSError, EOFError) as error:
            it.error = type(error).__name__
        it.end = time.monotonic()


async def http1(
    it: Exchange, method: str, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    body = bytes({"POST": 100, "upload": UPLOAD_BYTES}.get(it.kind, 0))
    headers = UPGRADE if it.kind == "websocket" else f"content-length: {len(body)}\r\n" * bool(body)
    writer.write(f"{method} {target} HTTP/1.1\r\nhost: site.test\r\n{headers}\r\n".encode() + body)
    head = await reader.readuntil(b"\r\n\r\n")
    it.status = int(head.split()[1])
    if method == "HEAD":
        it.receive(found[1] if (found := re.search(rb"(?i)x-body: ([^\r]*)", head)) else b"")
        return
    if length := re.search(rb"(?i)content-length: (\d+)", head):
        it.receive(await reader.readexactly(int(length[1])))
        return
    sends = it.busy and it.kind == "websocket"
    while not reader.at_eof() and not it.body.endswith(b"\r\n0\r\n\r\n"):
        try:
            it.receive(await asyncio.wait_for(reader.read(4096), 1 if sends else None))
        except TimeoutError:
            writer.write(EMPTY_MASKED_FRAME)


async def http2(
    it: Exchange, method: str, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    connection = h2.connection.H2Connection()
    connection.initiate_connection()
    headers = [(":method", method), (":scheme", "http"), (":authority", "site.test"), (":path", target)]
    if method == "POST":
        connection.send_headers(1, [*headers, ("content-length", "100")])
        connection.send_data(1, bytes(100), end_stream=True)
    else:
        connection.send_headers(1, headers, end_stream=True)
    while True:
        writer.write(connection.data_to_send())
        if not (data := await reader.read(65536)):
            raise EOFError
        for event in connection.receive_data(data):
            if isinstance(event, h2.events.ResponseReceived):
                it.status = int(dict(event.headers)[b":status"])
                it.receive(dict(event.headers).get(b"x-body", b"") if method == "HEAD" else b"")
            elif isinstance(event, h2.events.DataReceived):
                it.receive(event.data)
            elif isinstance(event, h2.events.StreamReset):
                raise ConnectionResetError
            elif isinstance(event, h2.events.StreamEnded):
                return
