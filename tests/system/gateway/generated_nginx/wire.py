"""The client and the upstreams. They use plain sockets, which keep every spelling and cost little CPU time."""

import contextlib
import gzip
import socket
import ssl
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO
from urllib.parse import unquote

from harness.upstreams import Handler
from model import Request

CLOSED = 0
AUTH_PORT = 9002


@dataclass
class Received:
    """A request at an upstream."""

    port: int
    method: str
    target: str
    headers: dict[str, str]
    body_bytes: int

    @property
    def is_check(self) -> bool:
        return self.port == AUTH_PORT and "/auth" in unquote(self.target)


@dataclass
class Outcome:
    status: int = CLOSED
    headers: dict[str, str] = field(default_factory=dict)
    body: str = ""
    forwarded: Received | None = None
    check: Received | None = None

    @property
    def source(self) -> str:
        """Where the body comes from. A `local` one is the proxy's built-in text, or empty."""
        return next((it for it in ("file", "text", "upstream", "auth") if self.body.startswith(f"{it}: ")), "local")


def read_headers(stream: BinaryIO) -> dict[str, str]:
    headers: dict[str, str] = {}
    while line := stream.readline().decode("latin-1").strip():
        name, _, value = line.partition(":")
        name, separator = name.lower(), "; " if name.lower() == "cookie" else ", "
        headers[name] = headers[name] + separator + value.strip() if name in headers else value.strip()
    return headers


def read_body(stream: BinaryIO, headers: dict[str, str], default_bytes: int) -> bytes:
    if "transfer-encoding" not in headers:
        return stream.read(int(headers.get("content-length", default_bytes)))
    chunks = []
    while size := int(stream.readline() or b"0", 16):
        chunks.append(stream.read(size + 2)[:-2])
    stream.readline()
    return b"".join(chunks)


class Recorder(Handler):
    """An application, or on AUTH_PORT a forward-auth service. It appends each request to the server's state."""

    def handle(self) -> None:
        while line := self.rfile.readline().decode("latin-1").strip():
            method, _, rest = line.partition(" ")
            target, _, version = rest.rpartition(" ")
            seen = Received(self.server.port, method, target, read_headers(self.rfile), 0)
            self.server.state.append(seen)
            seen.body_bytes = len(read_body(self.rfile, seen.headers, 0))
            status, headers = self.verdict(seen) if seen.is_check else self.page(seen)
            body = "" if status == 101 else f"{'auth' if seen.port == AUTH_PORT else 'upstream'}: {status}"
            headers += [f"content-length: {len(body)}", "content-type: text/x-upstream"] if body else []
            headers += ["connection: close"] * (version == "HTTP/1.0" and status != 101)
            self.wfile.write("\r\n".join([f"HTTP/1.1 {status} X", *headers, "", body * (method != "HEAD")]).encode())
            if status == 101 or version == "HTTP/1.0":
                return

    def verdict(self, seen: Received) -> tuple[int, list[str]]:
        cookie = seen.headers.get("cookie", "")
        if "session=ok" in cookie:
            return 200, ["remote-user: ann"] * ("a=b" not in cookie)
        return (403, []) if "banned" in cookie else (401, ["location: https://login.test/"] * ("authz" in seen.target))

    def page(self, seen: Received) -> tuple[int, list[str]]:
        if "upgrade" in seen.headers and seen.headers.get("connection", "").lower() == "upgrade":
            return 101, ["connection: upgrade", f"upgrade: {seen.headers['upgrade']}"]
        if "moved" in unquote(seen.target):
            return 302, [f"location: http://{seen.headers.get('host')}/v2/next"]
        headers = ["x-frame-options: SAMEORIGIN", "set-cookie: a=b; Path=/in; Domain=app.test"]
        return 404 if "missing" in unquote(seen.target) else 200, headers


class Client:
    """Sends one request at a time, so whatever reaches the upstreams meanwhile belongs to it."""

    def __init__(self, home: Path) -> None:
        self.received: list[Received] = []
        self.connections: dict[object, socket.socket] = {}
        self.tls = {it: ssl.create_default_context(cafile=home / "ca.pem") for it in (False, True)}
        self.tls[True].load_cert_chain(home / "site.pem", home / "site.key")
        for context in self.tls.values():
            context.check_hostname = False

    def send_all(self, ip: str, requests: list[Request]) -> list[Outcome]:
        outcomes = [self.send(ip, index, request) for index, request in enumerate(requests)]
        while self.connections:
            self.connections.popitem()[1].close()
        return outcomes

    def send(self, ip: str, index: int, request: Request) -> Outcome:
        name, has_certificate = request.header("host").lower().rstrip("."), bool(request.header("x-certificate"))
        key = (request.client, request.port, request.port == 443 and (name, has_certificate))
        self.received.clear()
        outcome, connection = Outcome(), self.connections.pop(key, None)
        is_reused = bool(connection)
        with contextlib.suppress(ConnectionError, ssl.SSLError, TimeoutError):
            if not connection:
                connection = socket.create_connection((ip, request.port), 20, (request.client, 0))
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if request.port == 443:
                    connection = self.tls[has_certificate].wrap_socket(connection, server_hostname=name)
            outcome = exchange(connection, index, request)
        if outcome.status >= 200 and outcome.headers.get("connection") != "close" and not request.body_bytes:
            self.connections[key] = connection
        elif connection:
            connection.close()
        if is_reused and outcome.status == CLOSED:
            # The proxy may have closed the connection after its previous response.
            return self.send(ip, index, request)
        outcome.forwarded = next((it for it in reversed(self.received) if not it.is_check), None)
        outcome.check = next((it for it in self.received if it.is_check), None)
        return outcome


def exchange(connection: socket.socket, index: int, request: Request) -> Outcome:
    lines = [f"{request.method} {request.target} HTTP/1.1", f"x-index: {index}", *request.headers]
    body = "a" * request.body_bytes
    if request.header("transfer-encoding"):
        body = f"{len(body):x}\r\n{body}\r\n0\r\n\r\n"
    elif body:
        lines.append(f"content-length: {len(body)}")
    # A proxy may respond and close before it has read the body.
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        connection.sendall("\r\n".join([*lines, "", body]).encode())
    with connection.makefile("rb") as stream:
        if not (line := stream.readline()).startswith(b"HTTP/"):
            return Outcome()
        status, headers = int(line.split()[1]), read_headers(stream)
        content = b"" if request.method == "HEAD" or status in (101, 204, 304) else read_body(stream, headers, -1)
    if headers.get("content-encoding") == "gzip" and status != 206:
        content = gzip.decompress(content)
    return Outcome(status, headers, content.decode("latin-1"))
