"""HTTP servers for a proxy to forward to."""

import socket
import socketserver
import ssl
import sys
import threading
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler
from typing import Any

TLS_HANDSHAKE = b"\x16"


class Handler(BaseHTTPRequestHandler):
    """Responds to GET with the upstream's name. Subclasses replace `do_GET`, and add other methods."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: "Upstream"

    def do_GET(self) -> None:
        self.respond(200, self.server.name)

    def respond(self, status: int, body: str = "", headers: Mapping[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        if status not in (101, 204):
            self.send_header("content-length", str(len(body.encode())))
        self.end_headers()
        self.wfile.write(body.encode())

    def read_body(self) -> str:
        if self.headers["transfer-encoding"] != "chunked":
            return self.rfile.read(int(self.headers["content-length"] or 0)).decode()
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        return body.decode()

    def log_message(self, format: str, *args: object) -> None:
        pass


class Upstream(socketserver.ThreadingTCPServer):
    """Serves in a thread from its creation. `state` is for the handler."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = 128

    def __init__(
        self,
        name: str = "upstream",
        ip: str = "127.0.0.1",
        port: int = 0,
        *,
        handler: type[Handler] = Handler,
        state: Any = None,
        tls: ssl.SSLContext | None = None,
        is_tls_optional: bool = False,
    ) -> None:
        super().__init__((ip, port), handler)
        self.name, self.state, self.tls, self.is_tls_optional = name, state, tls, is_tls_optional
        self.port = self.server_address[1]
        self.address = f"{ip}:{self.port}"
        self.thread = threading.Thread(target=self.serve_forever, daemon=True)
        self.thread.start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def finish_request(self, request: Any, client_address: Any) -> None:
        if self.tls and (not self.is_tls_optional or request.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE):
            with self.tls.wrap_socket(request, server_side=True) as stream:
                super().finish_request(stream, client_address)
        else:
            super().finish_request(request, client_address)

    def handle_error(self, request: Any, client_address: Any) -> None:
        # Killed proxies and aborted requests break connections.
        if not isinstance(sys.exc_info()[1], OSError):
            super().handle_error(request, client_address)
