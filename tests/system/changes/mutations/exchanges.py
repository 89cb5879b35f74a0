"""Sends a site's requests, and records what the client and the upstreams see."""

import functools
import http.client
import re
import socket
import ssl
from dataclasses import dataclass, field, replace
from pathlib import Path
from urllib.parse import parse_qsl, urlencode, urlsplit

import mocks
from harness.checks import check

# Only a mutation that leaves a request without any response waits this long.
QUICK_TIMEOUT_SECONDS = 5
# For baselines, and to confirm a violation. It is below the shortest delay that a mutation injects.
TIMEOUT_SECONDS = 15
# The values that differ between equal requests. Their presence still counts.
VOLATILE = re.compile(
    r"((?:date|x-request-id|traceparent|b3|x-b3-\w+id|retry-after|ratelimit(?:-remaining|-reset)?|grpc-timeout): ).*"
    r"|(set-cookie: )[^;]*|((?:state|nonce|code_challenge)=)[^&]*",
    re.IGNORECASE,
)


@dataclass(frozen=True)
class Request:
    path: str = "/"
    method: str = "GET"
    host: str = "site.test"
    port: int = 8080
    headers: dict[str, str] = field(default_factory=dict)
    # The size of the body.
    upload: int = 0
    source: str = "127.0.0.1"
    # The client's address in a PROXY protocol header.
    proxied: str = ""
    # The highest TLS version, and the name of the client's certificate.
    tls: str = ""
    certificate: str = ""
    udp: bool = False
    # `new` signs in each time, and `kept` only under the original config.
    session: str = ""
    # Only the last response counts.
    times: int = 1
    # The status under the original config; 0 for no response.
    status: int = 200
    # Whether that status comes from a protection.
    denied: bool = False

    def __str__(self) -> str:
        details = filter(None, [*self.headers, self.tls, self.certificate, self.session])
        return " ".join([self.method, f"{self.host}:{self.port}{self.path[:40]}", *(f"+{it}" for it in details)])


@dataclass(frozen=True)
class Exchange:
    request: Request
    status: int
    lines: list[str]

    @property
    def succeeds(self) -> bool:
        return 0 < self.status < 400 and not (self.request.denied and self.status >= 300)


class Client:
    def __init__(self, home: Path, requests: list[Request]) -> None:
        self._home, self._requests, self._session = home, requests, ""
        self._connections: dict[object, socket.socket] = {}
        self._timeout = TIMEOUT_SECONDS

    def baseline(self) -> list[Exchange]:
        exchanges = self.send_all()
        wrong = [f"{it.request} gets {it.status}: {it.lines}" for it in exchanges if it.status != it.request.status]
        check(not wrong, "\n".join(wrong))
        return exchanges

    def send_all(self, timeout: int = TIMEOUT_SECONDS) -> list[Exchange]:
        """The requests share connections. Those end with the round, since a connection keeps some of its config."""
        self._timeout = timeout
        exchanges = [[self._exchange(it) for _ in range(it.times)][-1] for it in self._requests]
        while self._connections:
            self._connections.popitem()[1].close()
        return exchanges

    def _exchange(self, request: Request) -> Exchange:
        mocks.received.clear()
        try:
            if request.session == "kept":
                cookie = self._session = self._session or self._sign_in(request)
            else:
                cookie = request.session and self._sign_in(request)
            status, lines = _datagram(request, self._timeout) if request.udp else self._http(request, cookie)
        except (OSError, http.client.HTTPException):
            status, lines = 0, []
        lines = [VOLATILE.sub(lambda found: found[found.lastindex], it) for it in lines + mocks.received]
        return Exchange(request, status, sorted(lines))

    def _sign_in(self, request: Request) -> str:
        def values(name: str, lines: list[str]) -> list[str]:
            return [it.split(": ", 1)[1].partition(";")[0] for it in lines if it.lower().startswith(f"{name}: ")]

        _, lines = self._http(replace(request, headers={"accept": "text/html"}), "")
        query = dict(parse_qsl(urlsplit("".join(values("location", lines))).query))
        if "nonce" not in query:
            return ""
        path = f"{urlsplit(query['redirect_uri']).path}?{urlencode({'code': query['nonce'], 'state': query['state']})}"
        _, lines = self._http(replace(request, path=path), "; ".join(values("set-cookie", lines)))
        return "; ".join(it for it in values("set-cookie", lines) if not it.endswith("="))

    def _http(self, request: Request, cookie: str) -> tuple[int, list[str]]:
        key = (request.port, request.source, request.proxied, request.tls, request.certificate, request.host)
        stream = self._connections.pop(key, None) or self._connect(request)
        # X-Case sets these requests apart from probes, and shows whether the case of names is preserved.
        headers = {"host": request.host, "X-Case": "1", "cookie": cookie, "content-length": request.upload}
        head = "".join(f"{name}: {it}\r\n" for name, it in (headers | request.headers).items() if it)
        stream.sendall(f"{request.method} {request.path} HTTP/1.1\r\n{head}\r\n{'x' * request.upload}".encode())
        lines = [f"TLS: {stream.selected_alpn_protocol()} {stream.getpeercert()['issuer']}"] if request.tls else []
        with http.client.HTTPResponse(stream) as response:
            response.begin()
            lines += [": ".join(it) for it in response.getheaders()] + [f"body: {response.read().decode('latin-1')}"]
        if response.will_close:
            stream.close()
        else:
            self._connections[key] = stream
        return response.status, lines

    def _connect(self, request: Request) -> socket.socket:
        stream = socket.create_connection(("127.0.0.1", request.port), self._timeout, (request.source, 0))
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if request.proxied:
            stream.sendall(f"PROXY TCP4 {request.proxied} 127.0.0.1 1000 {request.port}\r\n".encode())
        if request.tls:
            return _tls(self._home, request.tls, request.certificate).wrap_socket(stream, server_hostname=request.host)
        return stream


@functools.cache
def _tls(home: Path, version: str, certificate: str) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=home / "ca.pem")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.maximum_version = ssl.TLSVersion[version]
    context.set_alpn_protocols(["http/1.1"])
    if certificate:
        context.load_cert_chain(home / f"{certificate}.pem", home / f"{certificate}.key")
    return context


def _datagram(request: Request, timeout: int) -> tuple[int, list[str]]:
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(timeout)
        client.connect(("127.0.0.1", request.port))
        client.send(b"ping")
        return 200, [client.recv(100).decode()]
