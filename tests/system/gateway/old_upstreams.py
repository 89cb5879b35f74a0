#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: irregular HTTP/1 responses that HAProxy forwards are forwarded, unless their framing is ambiguous
# needs: ip unshare haproxy=apt:haproxy
"""Sends each response through HAProxy with its defaults and through Skein, and compares what a client reads."""

import gzip
import http.client
import socket

from harness.addresses import Ports, is_refused
from harness.checks import TIMEOUT_SECONDS, check, passed, until
from harness.meshes import single_node
from harness.sandbox import sandbox
from harness.upstreams import Handler, Upstream

OK = b"HTTP/1.1 200 OK\r\n"
SIZED = b"Content-Length: 2\r\n\r\nhi"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
CHUNKS = b"2\r\nhi\r\n0\r\n\r\n"
ZIPPED = gzip.compress(b"hi", mtime=0)
# The key and its hash are the example of RFC 6455, 1.3.
UPGRADE = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
ACCEPT = b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\nhi"

STATUS_LINES = [
    *(version + b" 200 OK" for version in b"HTTP/1.0 HTTP/1.2 HTTP/0.9 HTTP/2.0 HTTP/2 HTTP/1 HTTP/1.10".split()),
    *(version + b" 200 OK" for version in b"http/1.1 RTSP/1.0 ICY".split()),
    *(b"HTTP/1.1 " + rest for rest in b"200|200 |200OK|200\tOK|600 X|999 X|0200 OK|401.1 No|200 \xe9t\xe9".split(b"|")),
    *(b"HTTP/1.1 200 O%cK" % byte for byte in (0, 1, 9, 0x7F)),
    b"HTTP/1.1\t200\tOK",
    b"HTTP/1.1   200   OK  ",
    b"\r\n\nHTTP/1.1 200 OK",
    b" HTTP/1.1 200 OK",
    b"HTTP/1.0 100 Continue\r\n\r\nHTTP/1.0 200 OK",
    b"HTTP/1.1 100 Continue\r\nContent-Length: 5\r\n\r\nHTTP/1.1 100\r\n\r\nHTTP/1.1 200 OK",
]
FIELDS = [
    *(b"X-A: a%cb" % byte for byte in (0, 1, 8, 9, 11, 12, 13, 27, 0x7F, 0x80, 0xFF)),
    *(b"X%cA: b" % byte for byte in b' "(/@[_.|\xe9'),
    *b"X-A:|X-A:b|X-A : b|X-A|: b|:X: b| X-A: b|X-A: b\r|X-A: a\r\n b|X-A:\r\n\tb|X-A: a\r\n |X-A: a\nB: c".split(b"|"),
    b"X-A: " + b"a" * 12_000,
    b"\r\n".join([b"X-A: b"] * 90),
    b"HTTP/1.1 200 OK",
    b"Connection: close, keep-alive",
    b"Connection: ,",
    b"Upgrade: h2,h2c\r\nConnection: Upgrade",
    b"Date: yesterday\r\nHost: a\r\nHost: b",
]
LENGTHS = b"02|2 |\t2|2, 2|2,|,2|+2|2.0|0x2||2\r\nContent-Length: 2|\r\n 2".split(b"|") + [b"0" * 30 + b"2"]
CODINGS = b"Chunked|chunked,|,chunked|chunked, chunked|identity, chunked|chunked;a=b|\r\n chunked".split(b"|")
SIZE_LINES = [b"02", b"2 ", b"2\t", b" 2", b"2;", b"2 ;a=b", b'2;a="b;\x01"', b"0x2", b"2 a", b"2;" + b"a" * 8000]
ENDINGS = [b"", b"\r\n", b"\r\nmore", b"\n"]

RESPONSES = [
    *(line + b"\r\n" + SIZED for line in STATUS_LINES),
    *(OK + field + b"\r\n" + SIZED for field in FIELDS),
    *(CHUNKED + b"2\r\nhi\r\n0\r\n" + field + b"\r\n\r\n" for field in FIELDS),
    *(OK + b"Content-Length: " + length + b"\r\n\r\nhi" for length in LENGTHS),
    *(OK + b"Transfer-Encoding: " + coding + b"\r\n\r\n" + CHUNKS for coding in CODINGS),
    *(OK + b"Transfer-Encoding: " + coding + b"\r\n\r\nhi" for coding in (b"", b"identity", b"none", b"8bit")),
    *(CHUNKED + line + b"\r\nhi\r\n0\r\n\r\n" for line in SIZE_LINES),
    *(CHUNKED + b"2\r\nhi\r\n0\r\n" + ending for ending in ENDINGS),
    *(b"HTTP/1.1 %d X\r\n" % status + rest for status in (204, 205, 304) for rest in (SIZED, b"\r\n")),
    OK + b"Transfer-Encoding: gzip\r\n\r\n" + ZIPPED,
    OK + b"Transfer-Encoding: gzip, chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(ZIPPED), ZIPPED),
    OK + b"Content-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n" + CHUNKS,
    OK + SIZED + b"more",
    OK + b"\r\nhi",
    b"HTTP/1.0 200 OK\nContent-Length: 2\n\nhi",
    b"HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + CHUNKS,
    b"HTTP/1.0 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n" + ACCEPT,
    b"HTTP/1.1 101 Web Socket Protocol Handshake\r\nUpgrade: WebSocket\r\n" + ACCEPT,
    b"HTTP/1.1 101\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nContent-Length: 0\r\n" + ACCEPT,
    b"HTTP/1.1 101\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nTransfer-Encoding: chunked\r\n" + ACCEPT,
    b"HTTP/1.1 101\r\nConnection: Upgrade\r\nUpgrade: websocket/13\r\n" + ACCEPT,
    b"HTTP/1.1 101\r\nConnection: Upgrade\r\n" + ACCEPT,
]
# Skein must not forward these, whatever HAProxy does.
REFUSED = [
    OK + b"Content-Length: 3\r\n" + SIZED,
    OK + b"Content-Length: 2\x01\r\n\r\nhi",
    OK + b"Transfer-Encoding: \x0bchunked\r\n\r\n" + CHUNKS,
    OK + b"Content-Length: 3\r\n\r\nhi",
    CHUNKED + b"2\r\nhi\r\n",
    CHUNKED + b"1\r\nhi\r\n0\r\n\r\n",
    b"HTTP/1.1 101\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n" + ACCEPT,
]
CASES = RESPONSES + REFUSED

HAPROXY = """
global
  nbthread 1
  maxconn 100
listen edge
  mode http
  timeout connect 60s
  timeout client 60s
  timeout server 60s
  http-reuse never
  bind {bind}
  server old {upstream}
"""
SKEIN = """
{{ kind: Listener, name: edge, bind: "{bind}", protocol: http }}
---
{{ kind: VirtualHost, name: all, domains: ["*"], routes: [{{ to: old, upgrades: [websocket] }}] }}
---
{{ kind: Cluster, name: old, endpoints: ["{upstream}"] }}
"""


class Scripted(Handler):
    def do_GET(self) -> None:
        self.wfile.write(CASES[int(self.path[1:])])
        self.close_connection = True


def fetch(port: int, case: int) -> tuple[int, bytes] | None:
    """The status and the body, or None unless the response is forwarded completely."""
    fields = UPGRADE if CASES[case].endswith(ACCEPT) else ""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS) as client:
        client.sendall(f"GET /{case} HTTP/1.1\r\nHost: a\r\n{fields}\r\n".encode())
        response = http.client.HTTPResponse(client)
        try:
            response.begin()
            if not response.chunked and "chunked" in response.getheader("transfer-encoding", ""):
                # http.client recognises no list of codings.
                response.chunked, response.chunk_left = True, None
            body = response.fp.read(2) if response.status == 101 else response.read()
        except (http.client.HTTPException, ConnectionError):
            return None
        return None if response.status == 502 else (response.status, body)


def main() -> None:
    with sandbox(isolated=True) as box:
        ports, upstream = Ports(), Upstream(handler=Scripted).address
        config = box.write("haproxy.cfg", HAPROXY.format(bind=ports.address("haproxy"), upstream=upstream))
        box.start("haproxy", "haproxy", "-db", "-f", config)
        single_node(box, "--workers=1").apply(SKEIN.format(bind=ports.address("skein"), upstream=upstream), "--wait")
        until("HAProxy listens", lambda: not is_refused(ports.ip, ports["haproxy"]))
        problems, compared = [], 0
        for case, sent in enumerate(CASES):
            theirs, ours = fetch(ports["haproxy"], case), fetch(ports["skein"], case)
            is_compared = theirs is not None and sent not in REFUSED
            compared += is_compared
            if (is_compared and ours != theirs) or (sent in REFUSED and ours):
                problems.append(f"{sent[:100]!r}: HAProxy {theirs}, Skein {ours}")
        check(not problems, "\n".join(["these responses are treated wrongly:", *problems]))
        check(compared > len(RESPONSES) / 3, f"HAProxy forwarded only {compared} responses")
        passed(f"Skein forwards the {compared} of {len(RESPONSES)} irregular responses that HAProxy forwards")
        passed(f"Skein refuses {len(REFUSED)} ambiguous or incomplete responses")


if __name__ == "__main__":
    main()
