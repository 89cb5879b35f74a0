"""An OTLP collector that only counts spans, to show that a proxy exports all of them."""

import gzip
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Self

LENGTH_DELIMITED = 2


class Collector:
    """Serves OTLP over HTTP on a loopback port while its `with` block runs."""

    def __init__(self) -> None:
        self.spans = 0
        lock = threading.Lock()
        collector = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self) -> None:
                body = self.read_body()
                count = _count_spans(gzip.decompress(body) if self.headers["content-encoding"] == "gzip" else body)
                with lock:
                    collector.spans += count
                self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")

            def read_body(self) -> bytes:
                if length := self.headers["content-length"]:
                    return self.rfile.read(int(length))
                chunks = []
                while size := int(self.rfile.readline(), 16):
                    chunks.append(self.rfile.read(size + 2)[:size])
                self.rfile.readline()
                return b"".join(chunks)

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.port = self._server.server_port

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.socket.close()


def _count_spans(request: bytes) -> int:
    """Walks `resource_spans` (field 1), `scope_spans` (2) and `spans` (2)."""
    return sum(1 for resource in _fields(memoryview(request), 1)
               for scope in _fields(resource, 2) for _ in _fields(scope, 2))


def _fields(message: memoryview, number: int) -> Iterator[memoryview]:
    """The values of one field of a protobuf message whose fields are all messages or strings."""
    position = 0
    while position < len(message):
        tag, length, shift = message[position], 0, 0
        while True:
            position += 1
            length |= (message[position] & 0x7F) << shift
            shift += 7
            if message[position] < 0x80:
                break
        position += 1
        if tag == number << 3 | LENGTH_DELIMITED:
            yield message[position:position + length]
        position += length
