"""The load, and the harm that it sees."""

import asyncio
import gzip
import random
import re
import socket
import ssl
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, NamedTuple
from urllib.parse import parse_qsl, urlencode, urljoin, urlsplit

import provider
from backends import NOISE, read_message
from harness.checks import Failure, check
from harness.nodes import Node

# Where the service default/web, on each node, relays connections to the node's proxy port.
CALLER_PORT = 9000
REDIRECTS_MAX = 5

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@dataclass(frozen=True)
class ClientSpec:
    """README.md describes the fields."""

    rate: float
    port: int
    protocol: Literal["http", "tcp", "udp"] = "http"
    nodes: Sequence[str] = ("n1", "n2", "n3")
    service: str = ""
    host: str = "shop.test"
    method: str = "GET"
    path: str = "/"
    headers: Mapping[str, str] = field(default_factory=dict)
    upload: int = 200
    send: str = "ping"
    source: str = "127.0.0.1"
    tls: str = ""
    certificate: str = ""
    token: dict[str, Any] | None = None
    session: Literal["", "kept", "new"] = ""
    pooled: bool = True
    follow: bool = False
    scripts: bool = False
    status: int | list[int] = 200
    body: str = ""
    response_headers: Mapping[str, str | bool] = field(default_factory=dict)
    # The client keeps waiting after this time, so that the node sees no error.
    slow_after: float = 5

    @property
    def statuses(self) -> list[int]:
        return self.status if isinstance(self.status, list) else [self.status]


class Response(NamedTuple):
    status: int
    head: str
    body: str

    def header(self, name: str) -> str:
        return ", ".join(re.findall(rf"(?i)\n{re.escape(name)}: (.*)\r", self.head))

    def cookies(self) -> str:
        return "; ".join(re.findall(r"(?i)\nset-cookie: ([^=]+=[^;\r]+)", self.head))


class Harm(NamedTuple):
    sent_at: float
    error: str


class Client:
    """Sends requests to one node, whether or not the earlier ones have ended."""

    def __init__(self, name: str, spec: ClientSpec, node: Node, namespace: str, home: Path) -> None:
        if spec.service:
            spec = replace(spec, host=f"{spec.service}.{namespace}.skein", port=CALLER_PORT)
        if spec.token is not None:
            spec = replace(spec, headers={"authorization": f"Bearer {provider.token(spec.token)}", **spec.headers})
        self.name, self.spec, self.node = name, spec, node.name
        self.harms: list[Harm] = []
        self._ip, self._cookies = node.ip, ""
        self._tls = ssl.create_default_context(cafile=home / "root.pem")
        if spec.tls:
            self._tls.maximum_version = ssl.TLSVersion[spec.tls]
        if spec.certificate:
            self._tls.load_cert_chain(home / f"{spec.certificate}.pem", home / f"{spec.certificate}.key")
        self._pool: list[Connection] = []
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
            _verify(self.spec, await (self._over_udp() if self.spec.protocol == "udp" else self._visit()))
        except (OSError, EOFError) as error:
            return "" if 0 in self.spec.statuses else str(error) or type(error).__name__
        except Failure as error:
            return str(error)
        return ""

    async def _visit(self) -> Response:
        spec = self.spec
        if spec.session:
            if spec.session == "new" or not self._cookies:
                self._cookies = await self._sign_in()
            spec = replace(spec, headers={**spec.headers, "cookie": self._cookies})
        response = await self._over_tcp(spec)
        for _ in range(REDIRECTS_MAX):
            if spec.follow and response.status in (301, 302, 303, 307, 308):
                spec = _redirected(spec, response)
                response = await self._over_tcp(spec)
        for path in re.findall(r'src="([^"]+)"', response.body) if spec.scripts else ():
            headers = {**spec.headers, "accept": "*/*"}
            script = await self._over_tcp(replace(spec, path=urljoin(spec.path, path), headers=headers))
            check(script.status == 200 and "html" not in script.header("content-type"), f"{path} is not a script")
        return response

    async def _sign_in(self) -> str:
        """Returns the session's cookies; none if the page needs no login."""
        page = replace(self.spec, method="GET", headers={"accept": "text/html"})
        response = await self._over_tcp(page)
        query = dict(parse_qsl(urlsplit(response.header("location")).query))
        if "nonce" not in query:
            return ""
        grant = urlencode({"code": provider.CODE_PREFIX + query["nonce"], "state": query["state"]})
        path, headers = f"{urlsplit(query['redirect_uri']).path}?{grant}", {"cookie": response.cookies()}
        response = await self._over_tcp(replace(page, path=path, headers={**page.headers, **headers}))
        check(response.status < 400, f"the login ends with {response.status}")
        return response.cookies()

    async def _over_udp(self) -> Response:
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.setblocking(False)
            udp.bind((self.spec.source, 0))
            udp.connect((self._ip, self.spec.port))
            udp.send(self.spec.send.encode())
            return Response(200, "", (await asyncio.get_running_loop().sock_recv(udp, 4096)).decode())

    async def _over_tcp(self, spec: ClientSpec) -> Response:
        if spec.pooled and self._pool:
            # A server may close an idle connection at any time (RFC 9112, 9.5).
            with suppress(OSError, EOFError):
                return await self._exchange(spec, self._pool.pop())
        tls = {"ssl": self._tls, "server_hostname": spec.host} if spec.tls else {}
        connection = await asyncio.open_connection(self._ip, spec.port, local_addr=(spec.source, 0), **tls)
        return await self._exchange(spec, connection)

    async def _exchange(self, spec: ClientSpec, connection: Connection) -> Response:
        (reader, writer), is_reusable = connection, False
        try:
            if spec.protocol == "tcp":
                writer.write(f"{spec.send}\r\n".encode())
                status, head, body = 200, b"", await reader.readuntil(b"\n")
            else:
                writer.write(_http_request(spec))
                head, body = await read_message(reader, has_body=spec.method != "HEAD")
                check(head.startswith(b"HTTP/1."), "the response is not HTTP")
                status = int(head[9:12])
            body = gzip.decompress(body) if b"content-encoding: gzip" in head.lower() else body
            is_reusable = b"connection: close" not in head.lower()
            return Response(status, head.decode("latin-1"), body.decode(errors="replace"))
        finally:
            if is_reusable and spec.pooled:
                self._pool.append(connection)
            else:
                writer.close()


def _verify(spec: ClientSpec, response: Response) -> None:
    if response.body == NOISE.body.decode():
        return
    check(response.status in spec.statuses, f"{response.status} {response.body[:100].strip()!r}")
    body = spec.body or ("" if spec.protocol == "http" else re.escape(spec.send))
    check(re.search(body, response.body), f"the body is {response.body[:100]!r}")
    for name, pattern in spec.response_headers.items():
        value = response.header(name)
        is_expected = bool(value) == pattern if isinstance(pattern, bool) else re.search(str(pattern), value)
        check(is_expected, f"{name} is {value!r}")


def _redirected(spec: ClientSpec, response: Response) -> ClientSpec:
    """Every name resolves to the client's node, and the client's port is the default one of its scheme."""
    scheme = "https" if spec.tls else "http"
    url = urlsplit(urljoin(f"{scheme}://{spec.host}{spec.path}", response.header("location")))
    check(url.port or url.scheme == scheme, f"nothing listens at {url.geturl()}")
    return replace(
        spec,
        host=url.hostname,
        port=url.port or spec.port,
        tls="TLSv1_3" if url.scheme == "https" else "",
        method=spec.method if response.status >= 307 else "GET",
        path=(url.path or "/") + (url.query and f"?{url.query}"),
        pooled=False,
    )


def _http_request(spec: ClientSpec) -> bytes:
    target = f"http://{spec.host}{spec.path}" if spec.service else spec.path
    body = "x" * spec.upload if spec.method in ("POST", "PUT", "PATCH") else ""
    headers = {"host": spec.host, **spec.headers} | ({"content-length": str(len(body))} if body else {})
    lines = [f"{spec.method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    return "\r\n".join([*lines, "", body]).encode()
