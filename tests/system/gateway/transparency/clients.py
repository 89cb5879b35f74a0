"""HTTP/1.1, HTTP/2 and HTTP/3 clients with one interface. They send targets and fields as given, without checks.

Text is Latin-1, so that one character is one byte.
"""

import asyncio
import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import h2.config
import h2.connection
import h2.events
from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.h3.connection import FrameType, H3Connection, encode_frame
from aioquic.h3.events import DataReceived, HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import ConnectionTerminated, StreamReset
from harness.checks import Failure, check
from hpack.hpack import encode_integer

IP, DOMAIN = "127.0.0.1", "site.test"
# Browsers also send pings while a request is open, because QUIC connections have an idle timeout.
QUIC_PING_SECONDS = 10
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TLS.check_hostname, TLS.verify_mode = False, ssl.CERT_NONE
TLS.set_alpn_protocols(["h2"])

Fields = Sequence[tuple[str, str]]


class Closed(Failure):
    """The server closed or reset the stream."""


@dataclass(frozen=True)
class Request:
    target: str = "/"
    method: str = "GET"
    fields: Fields = ()
    authority: str = DOMAIN
    # The length of the body: 0 for none, and None if it is not announced.
    length: int | None = 0
    upgrade: str = ""

    def all_fields(self) -> Fields:
        return [*self.fields, *([("content-length", str(self.length))] if self.length else [])]

    def has_body(self) -> bool:
        return self.length != 0 or bool(self.upgrade)

    def header_list(self, scheme: str) -> list[tuple[bytes, bytes]]:
        """For HTTP/2 and HTTP/3, where an upgrade is an extended CONNECT (RFC 8441)."""
        head = [(":method", "CONNECT"), (":protocol", self.upgrade)] if self.upgrade else [(":method", self.method)]
        head += [(":scheme", scheme), (":authority", self.authority), (":path", self.target), *self.all_fields()]
        return [(name.lower().encode(), value.encode("latin-1")) for name, value in head]


@dataclass(frozen=True)
class Head:
    status: int
    fields: Fields

    @staticmethod
    def parse(header_list: list[tuple[bytes, bytes]]) -> "Head":
        fields = [(name.decode(), value.decode("latin-1")) for name, value in header_list]
        return Head(int(fields[0][1]), fields[1:])


@dataclass
class Stream:
    connection: "Connection"
    id: int
    # An empty chunk ends the response.
    events: asyncio.Queue[Head | bytes | Failure] = field(default_factory=asyncio.Queue)
    interim: list[int] = field(default_factory=list)

    async def send(self, data: bytes, end: bool = False) -> None:
        await self.connection.send(self.id, data, end)

    async def next(self) -> Any:
        if isinstance(event := await self.events.get(), Failure):
            raise event
        return event

    async def head(self, *statuses: int) -> Head:
        """The final head, which must have one of `statuses`."""
        while (head := await self.next()).status < 200 and head.status != 101:
            self.interim.append(head.status)
        if head.status not in statuses:
            await asyncio.sleep(0.2)
            body = None if self.events.empty() else self.events.get_nowait()
            raise Failure(f"status {head.status} {body.decode('latin-1').strip() if isinstance(body, bytes) else ''}")
        return head

    async def expect(self, expected: bytes) -> None:
        received = b""
        while len(received) < len(expected):
            if not (chunk := await self.next()):
                raise Closed("the stream ended early")
            received += chunk
        check(received == expected, f"received {received!r}")

    async def body(self) -> bytes:
        chunks = []
        while chunk := await self.next():
            chunks.append(chunk)
        return b"".join(chunks)


class Connection:
    def __init__(self) -> None:
        self.streams: dict[int, Stream] = {}
        self.error: Failure | None = None

    def start(self, request: Request) -> Stream:
        raise NotImplementedError

    async def send(self, stream: int, data: bytes, end: bool) -> None:
        raise NotImplementedError

    def _add(self, stream: int) -> Stream:
        if self.error:
            raise self.error
        return self.streams.setdefault(stream, Stream(self, stream))

    def _deliver(self, stream: int, event: Head | bytes | Failure) -> None:
        if stream in self.streams:
            self.streams[stream].events.put_nowait(event)

    def _fail(self, error: Failure) -> None:
        self.error = error
        for stream in self.streams:
            self._deliver(stream, error)


class TcpConnection(Connection):
    async def connect(self, port: int, tls: bool) -> None:
        names = {"ssl": TLS, "server_hostname": DOMAIN} if tls else {}
        self.reader, self.writer = await asyncio.open_connection(IP, port, limit=1 << 20, **names)
        self.scheme = "https" if tls else "http"
        self.task: asyncio.Task[None] | None = None

    def close(self) -> None:
        if self.task:
            self.task.cancel()
        self.writer.transport.abort()

    async def _receive(self) -> None:
        try:
            await self._read()
        except Exception as error:
            self._fail(Closed(f"the connection ended: {type(error).__name__}"))

    async def _read(self) -> None:
        raise NotImplementedError


class Http1(TcpConnection):
    """Carries one request."""

    def start(self, request: Request) -> Stream:
        fields = [("host", request.authority), *request.all_fields()]
        fields += [("connection", "upgrade"), ("upgrade", request.upgrade)] if request.upgrade else []
        fields += [("transfer-encoding", "chunked")] if request.length is None else []
        lines = [f"{request.method} {request.target} HTTP/1.1", *(f"{name}: {value}" for name, value in fields)]
        return self.start_raw("\r\n".join([*lines, "", ""]), request)

    def start_raw(self, text: str, request: Request) -> Stream:
        self.request = request
        self.writer.write(text.encode("latin-1"))
        self.task = asyncio.create_task(self._receive())
        return self._add(0)

    async def send(self, stream: int, data: bytes, end: bool) -> None:
        if self.request.length is None:
            data = (b"%x\r\n%s\r\n" % (len(data), data) if data else b"") + (b"0\r\n\r\n" if end else b"")
        self.writer.write(data)
        await self.writer.drain()

    async def _read(self) -> None:
        status = 0
        while status < 200 and status != 101:
            first, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")[:-2]
            fields = [(name.lower(), value.strip(" ")) for name, _, value in (it.partition(":") for it in lines)]
            status = int(first.split()[1])
            self._deliver(0, Head(status, fields))
        if self.request.method != "HEAD" and status not in (204, 304):
            await self._read_body(dict(fields))
        self._deliver(0, b"")

    async def _read_body(self, fields: dict[str, str]) -> None:
        if "transfer-encoding" in fields:
            while size := int(await self.reader.readline(), 16):
                self._deliver(0, (await self.reader.readexactly(size + 2))[:-2])
        elif "content-length" in fields:
            self._deliver(0, await self.reader.readexactly(int(fields["content-length"])))
        else:
            while chunk := await self.reader.read(1 << 16):
                self._deliver(0, chunk)


class Http2(TcpConnection):
    async def connect(self, port: int, tls: bool) -> None:
        await super().connect(port, tls)
        config = h2.config.H2Configuration(validate_outbound_headers=False, normalize_outbound_headers=False)
        self.http = h2.connection.H2Connection(config)
        self.http.initiate_connection()
        self.progress = asyncio.Event()
        self.task = asyncio.create_task(self._receive())
        self._flush()
        # The server's SETTINGS come first, and may enable extended CONNECT.
        await self.progress.wait()

    def start(self, request: Request) -> Stream:
        stream = self._add(self.http.get_next_available_stream_id())
        self.http.send_headers(stream.id, request.header_list(self.scheme), end_stream=not request.has_body())
        self._flush()
        return stream

    async def send(self, stream: int, data: bytes, end: bool) -> None:
        rest = memoryview(data)
        while rest or end:
            if self.task.done() or stream not in self.http.streams or self.http.streams[stream].closed:
                return  # The stream's events have the response or the error.
            size = min(len(rest), self.http.local_flow_control_window(stream), self.http.max_outbound_frame_size)
            if rest and size <= 0:
                self.progress.clear()
                await self.progress.wait()
                continue
            chunk, rest = rest[:size], rest[size:]
            self.http.send_data(stream, bytes(chunk), end_stream=end and not rest)
            self._flush()
            end = end and bool(rest)

    def _flush(self) -> None:
        if (data := self.http.data_to_send()) and not self.writer.is_closing():
            self.writer.write(data)

    def _fail(self, error: Failure) -> None:
        super()._fail(error)
        self.progress.set()

    async def _read(self) -> None:
        while True:
            header = await self.reader.readexactly(9)
            frame = header + await self.reader.readexactly(int.from_bytes(header[:3]))
            # The library rejects every frame after a GOAWAY, although open streams may finish (RFC 9113, 6.8).
            if header[3] != 0x7:
                for event in self.http.receive_data(frame):
                    self._handle(event)
            self._flush()
            self.progress.set()

    def _handle(self, event: h2.events.Event) -> None:
        match event:
            case h2.events.ResponseReceived() | h2.events.InformationalResponseReceived():
                self._deliver(event.stream_id, Head.parse(event.headers))
            case h2.events.DataReceived() if event.data:
                self.http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                self._deliver(event.stream_id, event.data)
            case h2.events.StreamEnded():
                self._deliver(event.stream_id, b"")
            case h2.events.StreamReset():
                self._deliver(event.stream_id, Closed(f"the stream was reset with {event.error_code!r}"))


class Http3(Connection):
    async def connect(self, port: int, tls: bool) -> None:
        settings = QuicConfiguration(alpn_protocols=["h3"], server_name=DOMAIN, verify_mode=ssl.CERT_NONE)
        self.quic = QuicConnection(configuration=settings)
        self.protocol: Any = QuicConnectionProtocol(self.quic)
        self.protocol.quic_event_received = self._handle
        self.http = H3Connection(self.quic)
        loop = asyncio.get_running_loop()
        self.transport, _ = await loop.create_datagram_endpoint(lambda: self.protocol, remote_addr=(IP, port))
        self.protocol.connect((IP, port))
        await self.protocol.wait_connected()
        self._ping()

    def close(self) -> None:
        self.timer.cancel()
        self.protocol.close()
        self.transport.close()

    def start(self, request: Request) -> Stream:
        stream = self._add(self.quic.get_next_available_stream_id())
        # Literal field lines (RFC 9204, 4.5.6), because aioquic's encoder is limited to 4 KiB.
        section = bytearray(2)
        for name, value in request.header_list("https"):
            prefix = encode_integer(len(name), 3)
            prefix[0] |= 0x20
            section += prefix + name + encode_integer(len(value), 7) + value
        self._write(stream.id, encode_frame(FrameType.HEADERS, bytes(section)), not request.has_body())
        return stream

    async def send(self, stream: int, data: bytes, end: bool) -> None:
        self._write(stream, encode_frame(FrameType.DATA, data), end)

    def _write(self, stream: int, frame: bytes, end: bool) -> None:
        self.quic.send_stream_data(stream, frame, end)
        self.protocol.transmit()

    def _ping(self) -> None:
        self.quic.send_ping(0)
        self.protocol.transmit()
        self.timer = asyncio.get_running_loop().call_later(QUIC_PING_SECONDS, self._ping)

    def _handle(self, event: Any) -> None:
        if isinstance(event, ConnectionTerminated):
            kind = Failure if event.reason_phrase == "Idle timeout" else Closed
            self._fail(kind(f"the connection ended with {event.error_code:#x} {event.reason_phrase}"))
        elif isinstance(event, StreamReset):
            self._deliver(event.stream_id, Closed(f"the stream was reset with {event.error_code:#x}"))
        for received in self.http.handle_event(event):
            if not isinstance(received, HeadersReceived | DataReceived):
                continue
            if isinstance(received, HeadersReceived):
                self._deliver(received.stream_id, Head.parse(received.headers))
            elif received.data:
                self._deliver(received.stream_id, received.data)
            if received.stream_ended:
                self._deliver(received.stream_id, b"")


CLIENTS = {"h1": Http1, "h2": Http2, "h3": Http3}
