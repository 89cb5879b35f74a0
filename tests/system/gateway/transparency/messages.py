"""Unusual requests and responses, which must arrive as they were sent."""

import asyncio
import contextlib
import hashlib
import http.client
import json
import urllib.parse
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from time import sleep

from clients import IP, Fields, Request
from harness.checks import TIMEOUT_SECONDS, check, check_equal
from model import HTTP, Case, Defence, Trial, first

H1 = ("h1",)
MIB = 1 << 20


def utf8(text: str) -> str:
    return text.encode().decode("latin-1")


TARGETS = {
    None: utf8(r"""
        / /@scope%2fname /@scope%2Fname/-/name-1.0.tgz /repos/https%3A%2F%2Fgit.test%2Fa.git /queues/%2F/jobs
        /bucket/a%5Cb /größe /gr%C3%B6%c3%9fe /?q=größe /a|b /{a} /a[0] /a^b /a`b /a"b /<a> /a;v=1/b;c /a:b@c
        /a,b=c&d+e /!$'()* /%7Ea/%41 /a%20b /a%25b /a%252Fb /a%3Fb%23c /a//b /a/b// /a/.../b /.well-known/a /a..b/c.
        /100% /a%zz /? /?? /?a=100% /?a=%zz /?a=%u00e9 /?a=%FF%00%0A /?a=1;b=2 /?a[]=1&a[]=2 /?a={"b":"c|d^"}
        /?a=/../b//c%2F /?b=2&a=1&&b /?a=<b>\` /caf%E9 /a%0Ab
    """).split(),
    Defence.DOT_SEGMENTS: "/a/../b /a/./b /a/%2e%2e/b /../a //a/b /a/..;/b".split(),
    Defence.ESCAPED_SLASHES: "/a%2F..%2Fb /a%5C..%5Cb".split(),
    Defence.MALFORMED_URLS: "/a\\b /caf\xe9 /%u00e9 /%%32e /a%00b".split(),
}
FIELDS: dict[str, Fields] = {
    "underscores": [("x_api_key", "a"), ("x-api-key", "b")],
    "punctuation in a name": [("x.a!#$%&'*+^`|~", "a")],
    "repeated": [("x-a", "1"), ("x-b", "2"), ("x-a", "3")],
    "empty value": [("x-a", "")],
    "UTF-8 value": [("x-a", utf8("größe €"))],
    "Latin-1 value": [("x-a", "größe")],
    "tab and spaces in a value": [("x-a", "a\tb  c")],
    "several cookies": [("cookie", 'a=1; b="x y"; a=2;c')],
    "cookie of 7 kB": [("cookie", "a=" + "x" * 7000)],
    "cookies of 30 kB": [("cookie", "; ".join(f"a{n}={'x' * 3000}" for n in range(10)))],
    "token of 16 kB": [("authorization", "Bearer " + "x" * 16000)],
    "two credentials": [("authorization", "Basic dTpw, Bearer abc")],
    "90 fields": [(f"x-{n}", "a") for n in range(90)],
    "conditional range": [("range", "bytes=0-1,5-"), ("if-none-match", 'W/"a"'), ("accept-encoding", "br, zstd")],
    "tracing": [("x-request-id", "a"), ("traceparent", f"00-{'1' * 32}-{'2' * 16}-01"), ("x-b3-traceid", "3" * 16)],
    "CORS": [("origin", "https://other.test"), ("access-control-request-method", "PUT")],
    "Via": [("via", "1.1 cdn")],
    "Content-Length: 0": [("content-length", "0")],
}
DEFENDED_FIELDS: dict[Defence, dict[str, Fields]] = {
    Defence.HEAD_SIZE: {
        "150 fields": [(f"x-{n}", "a") for n in range(150)],
        "fields of 70 kB": [(f"x-{n}", "x" * 7000) for n in range(10)],
    },
    Defence.FORWARDED_HEADERS: {
        name: [(name.lower(), value)]
        for name, value in {
            "X-Forwarded-For": "192.0.2.1",
            "X-Forwarded-Proto": "wss",
            "X-Forwarded-Host": "other.test",
            "X-Real-IP": "192.0.2.1",
            "Forwarded": "for=192.0.2.1",
        }.items()
    },
}
# A field is a name, a value, and optionally how often the value and the field are repeated.
RESPONSES: dict[str, tuple[int, list[tuple[str, str] | tuple[str, str, int, int]], int]] = {
    "204": (204, [], 0),
    "206": (206, [("content-range", "bytes 0-4/9")], 5),
    "304": (304, [("etag", '"a"')], 0),
    "401 with two challenges": (401, [("www-authenticate", "Basic"), ("www-authenticate", "Bearer")], 5),
    "503 with a body": (503, [("retry-after", "1")], 5),
    "status 799": (799, [], 5),
    "redirect to UTF-8": (302, [("location", utf8("http://other.test/größe"))], 0),
    "Server and Date": (200, [("server", "app"), ("date", "Sun, 06 Nov 1994 08:49:37 GMT")], 5),
    "underscore and empty value": (200, [("x_a", "a"), ("x-b", "")], 5),
    "150 cookies": (200, [("set-cookie", "a=1", 1, 150)], 5),
    "field of 30 kB": (200, [("content-security-policy", "x", 30000, 1)], 5),
    "body of 2 MiB": (200, [], 2 * MIB),
}
HOST = "host: site.test\r\n"
RAW_REQUESTS = {
    None: {
        "HTTP/1.0": f"GET / HTTP/1.0\r\n{HOST}\r\n",
        "HTTP/1.0 without Host": "GET / HTTP/1.0\r\n\r\n",
        "absolute form": f"GET http://site.test/a HTTP/1.1\r\n{HOST}\r\n",
        "OPTIONS *": f"OPTIONS * HTTP/1.1\r\n{HOST}\r\n",
        "leading empty line": f"\r\nGET / HTTP/1.1\r\n{HOST}\r\n",
        "POST without a length": f"POST / HTTP/1.1\r\n{HOST}\r\n",
        "chunk extension and trailer": f"POST / HTTP/1.1\r\n{HOST}transfer-encoding: Chunked\r\n\r\n"
        "1;a=b\r\nx\r\n0\r\nx-sum: 1\r\n\r\n",
        "offer of h2c, as from Java": f"GET / HTTP/1.1\r\n{HOST}connection: Upgrade, HTTP2-Settings\r\nupgrade: h2c\r\n"
        "http2-settings: AAMAAABk\r\n\r\n",
        "offer of TLS, as from HttpClient": f"GET / HTTP/1.1\r\n{HOST}connection: Upgrade\r\nupgrade: TLS/1.2\r\n\r\n",
    },
    Defence.MALFORMED_URLS: {"fragment": f"GET /a#b HTTP/1.1\r\n{HOST}\r\n"},
    Defence.AMBIGUOUS_FRAMING: {
        "chunks in HTTP/1.0": f"POST / HTTP/1.0\r\n{HOST}transfer-encoding: chunked\r\n\r\n0\r\n\r\n",
        "two spaces in the request line": f"GET  / HTTP/1.1\r\n{HOST}\r\n",
    },
}


def compare_fields(received: Fields, sent: Fields) -> None:
    """Fields of one name may be joined (RFC 9110, 5.3), except Set-Cookie."""

    def combined(fields: Fields, name: str) -> str | None:
        values = [value for key, value in fields if key.lower() == name]
        return {"cookie": "; ", "set-cookie": "\n"}.get(name, ", ").join(values) if values else None

    for name in dict(sent):
        found = combined(received, name.lower())
        check(found == combined(sent, name.lower()), f"{name} arrived as {found!r}")


async def echo(trial: Trial, request: Request, body: bytes = b"", exact_names: bool = False) -> None:
    stream = await trial.start(request)
    if ("expect", "100-continue") in request.fields:
        check_equal("the interim status", (await stream.next()).status, 100)
        request = replace(request, fields=())
    if request.has_body():
        await stream.send(body, end=True)
    await stream.head(200)
    seen = json.loads(await stream.body())
    check(seen["target"] == request.target, f"arrived as {seen['target']}")
    check_equal("the method", seen["method"], request.method)
    check(seen["digest"] == hashlib.sha256(body).hexdigest(), "the body differs")
    fields = list(zip(seen["fields"][::2], seen["fields"][1::2], strict=True))
    compare_fields(fields, [("host", request.authority), *request.fields])
    check(not exact_names or set(request.fields) <= set(fields), "the case of a name changed")


def response_target(status: int, fields: list = (), size: int = 0, hints: bool = False) -> str:
    spec = json.dumps({"status": status, "fields": fields, "size": size, "hints": hints})
    return f"/app/respond?spec={urllib.parse.quote(spec, safe='')}"


async def respond(trial: Trial, status: int, fields: list, size: int, method: str = "GET") -> None:
    stream = await trial.start(Request(response_target(status, fields, size), method))
    expanded = [(it[0], it[1] * it[2]) if it[2:] else it for it in fields for _ in range(it[3] if it[2:] else 1)]
    compare_fields((await stream.head(status)).fields, expanded)
    check(await stream.body() == b"x" * size, "the body differs")


async def early_hints(trial: Trial) -> None:
    stream = await trial.start(Request(response_target(200, hints=True)))
    await stream.head(200)
    check_equal("the interim responses", stream.interim, [103])


async def raw(trial: Trial, text: str) -> None:
    await (await trial.connect()).start_raw(text, Request()).head(200)


async def duplex(trial: Trial) -> None:
    stream = await trial.start(Request("/app/duplex", "POST", length=None))
    await stream.send(b"first")
    await stream.head(200)
    await stream.expect(b"first")
    await stream.send(b"last", end=True)
    await stream.expect(b"last")


# 6 MB at 1 MB/s.
CHUNK, CHUNKS, CHUNK_SECONDS = bytes(100_000), 60, 0.1


async def refused_blocking_upload(trial: Trial, listener: str, status: int) -> None:
    """http.client, like boto3 and requests, reads only after it has sent the whole body."""

    def body() -> Iterator[bytes]:
        for _ in range(CHUNKS):
            yield CHUNK
            sleep(CHUNK_SECONDS)

    def send() -> int:
        connection = http.client.HTTPConnection(IP, trial.proxy.ports[listener], timeout=TIMEOUT_SECONDS)
        with contextlib.closing(connection):
            connection.request("PUT", response_target(status), body(), {"content-length": len(CHUNK) * CHUNKS})
            return connection.getresponse().status

    check_equal("the status", await asyncio.to_thread(send), status)


async def refused_upload(trial: Trial) -> None:
    stream = await trial.start(Request(response_target(401), "PUT", length=len(CHUNK) * CHUNKS))

    async def send() -> None:
        # The stream's events show whether an error came before the response.
        with contextlib.suppress(Exception):
            for left in reversed(range(CHUNKS)):
                await stream.send(CHUNK, end=not left)
                await asyncio.sleep(CHUNK_SECONDS)
        await asyncio.Future()

    await first(send(), stream.head(401))


def echo_case(name: str, request: Request, body: bytes = b"", **options) -> Case:
    return Case(name, partial(echo, request=request, body=body), **options)


def cases() -> Iterator[Case]:
    for defence, targets in TARGETS.items():
        for target in targets:
            name = target.encode("latin-1").decode(errors="backslashreplace")
            yield echo_case(f"target: {name}", Request(target), defence=defence)
    for size, defence in {7: None, 30: None, 70: Defence.HEAD_SIZE}.items():
        yield echo_case(f"target: query of {size} kB", Request("/?a=" + "x" * size * 1000), defence=defence)
    for defence, table in {None: FIELDS, **DEFENDED_FIELDS}.items():
        for name, fields in table.items():
            yield echo_case(f"header: {name}", Request(method="POST", fields=fields), defence=defence)
    mixed = partial(echo, request=Request(fields=[("SOAPAction", "a")]), exact_names=True)
    yield Case("header: case of a name", mixed, H1, defence=Defence.HEADER_CASE)
    for authority in "Site.Test site.test. site.test:80 my_app:8080 [::1]:8080 xn--gre-6ka8i.test".split():
        yield echo_case(f"host: {authority}", Request(authority=authority))
    for method in "OPTIONS PATCH PROPFIND PURGE M-SEARCH TRACE".split():
        yield echo_case(f"method: {method}", Request(method=method))
    for method in "GET DELETE REPORT".split():
        yield echo_case(f"body: {method} with a length", Request(method=method, length=2), b"{}")
        yield echo_case(f"body: {method} without a length", Request(method=method, length=None), b"{}")
    yield echo_case("body: 2 MiB", Request(method="PUT", length=2 * MIB), bytes(range(256)) * (MIB // 128))
    yield Case("body: full duplex", duplex, HTTP[1:])
    # aioquic rejects interim responses, and a length without a body.
    expecting = Request(method="PUT", fields=[("expect", "100-continue")], length=2)
    yield echo_case("body: after 100 Continue", expecting, b"{}", protocols=HTTP[:2])
    yield Case("response: 103", early_hints, HTTP[:2])
    head = partial(respond, status=200, fields=[("content-length", "9")], size=0, method="HEAD")
    yield Case("response: HEAD", head, HTTP[:2])
    for name, (status, fields, size) in RESPONSES.items():
        yield Case(f"response: {name}", partial(respond, status=status, fields=fields, size=size))
    for defence, requests in RAW_REQUESTS.items():
        for name, text in requests.items():
            yield Case(f"syntax: {name}", partial(raw, text=text), H1, defence=defence)
    yield Case("refused: 401 while sending", refused_upload, seconds=6)
    # Directly and through `serve`, which has no limit, the 413 is the application's.
    for name, listener, status in [("401", "h1", 401), ("413 for a limit of 1 MiB", "limited", 413)]:
        yield Case(
            f"refused: {name}, http.client", partial(refused_blocking_upload, listener=listener, status=status), H1, 6
        )
