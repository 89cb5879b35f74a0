"""One HTTP/3 request on a new connection, with aioquic on a blocking socket."""

import contextlib
import socket
import time
from collections.abc import Iterator, Mapping

from aioquic.h3.connection import ErrorCode, H3Connection
from aioquic.h3.events import DataReceived, HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import ConnectionTerminated, QuicEvent, StreamReset
from aioquic.quic.packet import QuicErrorCode
from harness.checks import check

# During the handshake, APPLICATION_ERROR stands for any code of HTTP/3 (RFC 9000, 10.2.3).
DRAINING = (QuicErrorCode.CONNECTION_REFUSED, QuicErrorCode.APPLICATION_ERROR, ErrorCode.H3_NO_ERROR)

Headers = list[tuple[str, str]]


def get(address: tuple[str, int], headers: Mapping[str, str], ca_file: str, seconds: float) -> tuple[Headers, bytes]:
    """`headers` start with :authority and :path. Raises ConnectionRefusedError if the node is draining."""
    settings = QuicConfiguration(alpn_protocols=["h3"], server_name=headers[":authority"], cafile=ca_file)
    quic = QuicConnection(configuration=settings)
    quic.connect(address, time.monotonic())
    http = H3Connection(quic)
    fields = {":method": "GET", ":scheme": "https", **headers}
    http.send_headers(0, [(name.encode(), value.encode()) for name, value in fields.items()], end_stream=True)
    head, body = [], b""
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        for event in _events(quic, udp, time.monotonic() + seconds):
            if isinstance(event, ConnectionTerminated) and not head and event.error_code in DRAINING:
                raise ConnectionRefusedError(event)
            check(not isinstance(event, ConnectionTerminated | StreamReset), str(event))
            for part in http.handle_event(event):
                if isinstance(part, HeadersReceived):
                    head += [(name.decode(), value.decode()) for name, value in part.headers]
                elif isinstance(part, DataReceived):
                    body += part.data
                else:
                    continue
                if part.stream_ended:
                    quic.close(ErrorCode.H3_NO_ERROR)
                    _flush(quic, udp)
                    return head, body
    raise TimeoutError("no HTTP/3 response")


def _events(quic: QuicConnection, udp: socket.socket, deadline: float) -> Iterator[QuicEvent]:
    while time.monotonic() < deadline:
        _flush(quic, udp)
        timer = quic.get_timer()
        udp.settimeout(max(min(timer, deadline) - time.monotonic(), 0.001))
        with contextlib.suppress(TimeoutError):
            quic.receive_datagram(*udp.recvfrom(65536), time.monotonic())
        if time.monotonic() >= timer:
            quic.handle_timer(time.monotonic())
        yield from iter(quic.next_event, None)


def _flush(quic: QuicConnection, udp: socket.socket) -> None:
    for datagram, address in quic.datagrams_to_send(time.monotonic()):
        udp.sendto(datagram, address)
