"""Puts and gets for counting a server's instructions. The budgets hold only for exactly these.

The client writes each round of calls at once, so that the server's batches do not depend on timing. Like etcd's
clients, it refers to repeated headers by their index.
"""

import socket
from collections.abc import Iterator

from ..process import BenchError

KEYS, VALUE, CALLS_AT_ONCE = 2000, bytes(256), 64
DATA, HEADERS, RST_STREAM, SETTINGS, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 7, 8
END_STREAM, END_HEADERS = 1, 4


def send(address: str, method: str, calls: int, keys: int = KEYS) -> None:
    """Makes `calls` calls of `Put` or `Range`, which go through the keys in a scattered order."""
    host, _, port = address.rpartition(":")
    fields = {":path": f"/etcdserverpb.KV/{method}", ":authority": host, "content-type": "application/grpc"}
    fields["te"] = "trailers"
    literals = b"".join(b"\x40" + _string(name) + _string(value) for name, value in fields.items())
    indexes = bytes(0x80 | 61 + len(fields) - at for at in range(len(fields)))
    with socket.create_connection((host, int(port)), timeout=180) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        window = _frame(WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4))
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(SETTINGS, 0, 0, b"") + window)
        frames = _frames(connection)
        for first in range(0, calls, CALLS_AT_ONCE):
            numbers = range(first, min(calls, first + CALLS_AT_ONCE))
            # The static table has POST and http.
            heads = (b"\x83\x86" + (indexes if number else literals) for number in numbers)
            connection.sendall(b"".join(_call(*it, method, keys) for it in zip(numbers, heads, strict=True)))
            _wait_for_responses(frames, len(numbers))


def _call(number: int, head: bytes, method: str, keys: int) -> bytes:
    message = b"\x0a" + _string(f"/app/items/{number % keys * 2654435761 % 2**32:08x}")
    if method == "Put":
        message += b"\x12\x80\x02" + VALUE
    stream, body = 2 * number + 1, len(message).to_bytes(5) + message
    return _frame(HEADERS, END_HEADERS, stream, head) + _frame(DATA, END_STREAM, stream, body)


def _wait_for_responses(frames: Iterator[tuple[int, int, int]], count: int) -> None:
    """A call that fails has no message."""
    with_message = set()
    while count:
        kind, flags, stream = next(frames)
        if kind == DATA:
            with_message.add(stream)
        elif kind == HEADERS and flags & END_STREAM and stream in with_message:
            count -= 1
        elif kind in (RST_STREAM, GOAWAY) or (kind == HEADERS and flags & END_STREAM):
            raise BenchError("a call to the store failed")


def _frames(connection: socket.socket) -> Iterator[tuple[int, int, int]]:
    """The type, flags and stream of each frame that arrives."""
    with connection.makefile("rb") as reader:
        while len(head := reader.read(9)) == 9:
            reader.read(int.from_bytes(head[:3]))
            yield head[3], head[4], int.from_bytes(head[5:])
    raise BenchError("the store closed the connection")


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def _string(text: str) -> bytes:
    """A short string, which HPACK and protobuf encode alike."""
    return bytes([len(text)]) + text.encode()
