"""Scrapes over one HTTP/2 connection until the admin port ends it.

Prometheus loses a scrape only if it is in flight when the connection is cut. This client notices every cut.
"""

import socket
import ssl
import struct
import time
from typing import BinaryIO

from harness.checks import TIMEOUT_SECONDS, check
from harness.nodes import Node

# Longer than the lifetime of a connection to the admin port.
HOLD_SECONDS = 150
# RFC 9113, sections 3.4 and 6.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
INITIAL_WINDOW_SIZE, WINDOW_BYTES = 4, 1 << 30
# RFC 7541, appendix A: `:method: GET`, `:scheme: https`, and literal values for `:path` and `:authority`.
REQUEST = b"\x82\x87\x04\x08/metrics\x01\x05skein"
STATUS_200 = b"\x88"


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def scrape(connection: ssl.SSLSocket, frames: BinaryIO, stream: int) -> bool:
    """Returns whether the connection takes further requests. A request that a GOAWAY excludes is safe to retry."""
    connection.sendall(frame(HEADERS, END_STREAM | END_HEADERS, stream, REQUEST))
    is_open = True
    while True:
        head = frames.read(9)
        check(len(head) == 9, f"the connection was cut during scrape {stream // 2 + 1}")
        kind, flags, target = struct.unpack(">BBI", head[3:])
        payload = frames.read(int.from_bytes(head[:3], "big"))
        check(kind != RST_STREAM, f"scrape {stream // 2 + 1} was reset")
        check(kind != HEADERS or payload.startswith(STATUS_200), f"scrape {stream // 2 + 1} was refused")
        if kind in (SETTINGS, PING) and not flags & ACK:
            connection.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
        elif kind == GOAWAY:
            last_stream, error = struct.unpack(">II", payload[:8])
            check(error == 0, f"GOAWAY has the error {error}")
            is_open = False
            if last_stream < stream:
                return False
        elif kind in (DATA, HEADERS) and flags & END_STREAM and target == stream:
            return is_open


def scrape_steadily(node: Node, tls: ssl.SSLContext) -> None:
    """Fails if the connection ends without a GOAWAY, or before a scrape that it has accepted."""
    tls.set_alpn_protocols(["h2"])
    plain = socket.create_connection((node.ip, node.ports["admin"]), TIMEOUT_SECONDS)
    with tls.wrap_socket(plain, server_hostname=node.ip) as connection, connection.makefile("rb") as frames:
        settings = frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, WINDOW_BYTES))
        connection.sendall(PREFACE + settings + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW_BYTES)))
        stream, deadline = 1, time.monotonic() + HOLD_SECONDS
        while time.monotonic() < deadline and scrape(connection, frames, stream):
            stream += 2
            time.sleep(1)
