#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: shared and recycled connections to nginx, Node and Hypercorn; 1,000 gRPC streams; buffering for gunicorn
# needs: ip unshare nginx=deb:nginx node hypercorn=pip:hypercorn==0.17.* gunicorn=pip:gunicorn==23.* python:grpc
"""Checks that a request is harmed neither by other clients of its upstream nor by the end of a pooled connection."""

import asyncio
import contextlib
import http.client
import resource
import signal
import socket
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
from harness.addresses import Ports, is_refused
from harness.checks import TIMEOUT_SECONDS, check, check_equal, passed, until
from harness.client import request
from harness.meshes import single_node
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream

SERVERS = ("nginx", "node", "hypercorn")
POSTS = 10
# nghttp2 allows a burst of 1,000.
CANCELLATIONS = 1010
GRPC_STREAMS = 1000
UPLOADS = 2200
UPLOAD = b"x" * 100_000
# More than the sockets on the path can hold.
DOWNLOAD_BYTES = 32 << 20

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr info;
events {{}}
http {{
  access_log off; keepalive_requests 100000;
  client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
  server {{ listen {bind} http2; location / {{ proxy_pass http://{origin}; }} }}
}}
"""
NODE = """
require("http2").createServer({ maxSendHeaderBlockLength: 1 << 24 }).on("stream", (stream, head) => {
  stream.on("error", () => {}).resume().on("end", () => {
    if (stream.closed) return;
    const path = head[":path"];
    const fields = { "/control": { "content-disposition": "a\\x01b" }, "/length": { "content-length": 1 },
                     "/huge": { "set-cookie": Array(20).fill("X".repeat(30000)) } };
    stream.respond({ ":status": 200, ...fields[path] });
    path === "/endless" ? stream.write("ok") : stream.end("ok");
  });
}).listen(process.argv[2], "127.0.0.1");
"""
ASGI = """
FIELDS = {"/control": [(b"content-disposition", b"a\\x01b")], "/length": [(b"content-length", b"1")],
          "/huge": [(b"set-cookie", b"X" * 3000)] * 200}

async def app(scope, receive, send):
    if scope["type"] == "http":
        while (await receive()).get("more_body"):
            pass
        await send({"type": "http.response.start", "status": 200, "headers": FIELDS.get(scope["path"], [])})
        await send({"type": "http.response.body", "body": b"ok"})
"""
# `mirror` makes nginx read the body before it responds.
RECYCLING_NGINX = """
daemon off; user root; pid recycling.pid; error_log stderr;
events {{}}
http {{
  log_format uri $request_uri; access_log processed.log uri if=$sent_http_x_processed;
  keepalive_requests 10; client_body_buffer_size 1m;
  client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
  server {{
    listen {h1}; listen {h2} http2;
    location / {{ mirror /read; try_files /none @done; }}
    location /read {{ return 204; }}
    location @done {{ add_header x-processed 1; return 200; }}
  }}
}}
"""
# Like Django, this reads only as much as Content-Length announces.
WSGI = """
def app(environ, start_response):
    body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
    start_response("200 OK", [])
    return [body, bytes(int(environ["QUERY_STRING"] or 0))]
"""
BUFFERING = """
{{ kind: Listener, name: buffering, bind: "{bind}", protocol: http }}
---
kind: VirtualHost
name: buffering
listeners: [buffering]
domains: ["*"]
routes:
  - {{ match: {{ path_prefix: /h1 }}, to: h1 }}
  - {{ match: {{ path_prefix: /h2 }}, to: h2 }}
  - {{ match: {{ path: /streamed }}, to: gunicorn, timeout: 1s }}
  - {{ to: gunicorn, buffering: {{ request: 1MiB, response: 64MiB }} }}
---
{{ kind: Cluster, name: h1, endpoints: ["{h1}"] }}
---
{{ kind: Cluster, name: h2, http: h2, endpoints: ["{h2}"] }}
---
{{ kind: Cluster, name: gunicorn, endpoints: ["{gunicorn}"] }}
"""
CONFIG = """
---
{{ kind: Listener, name: {name}, bind: "{bind}", protocol: http }}
---
{{ kind: VirtualHost, name: {name}, listeners: [{name}], domains: ["*"], routes: [{{ to: {name} }}] }}
---
{{ kind: Cluster, name: {name}, http: h2, endpoints: ["{upstream}"] }}
"""


def message(line: str, *fields: str, body: str = "") -> str:
    return "\r\n".join([f"{line} HTTP/1.1", "host: a", *fields, "", body])


def cookies(count: int, size: int) -> str:
    return message("GET /", "cookie: " + "; ".join(f"c{at}={'X' * size}" for at in range(count)))


SERVED = {
    "four large cookies": cookies(4, 3200),
    "500 small cookies": cookies(500, 5),
    "request trailers": message("POST /", "transfer-encoding: chunked", body="1\r\na\r\n0\r\nx-sum: 1\r\n\r\n"),
}
MAY_FAIL = {
    "a long query": message("GET /?" + "X" * 12_000),
    "a query that grows when it is escaped": message("GET /?" + "<" * 5000),
    "a huge field": message("GET /", "x-a: " + "X" * 50_000),
    "a huge name": message("GET /", "x" * 20_000 + ": a"),
    "a huge cookie": cookies(1, 12_000),
    "many large fields": message("GET /", *(f"x-{at}: {'X' * 590}" for at in range(98))),
    "odd names and values": message("GET /", "a_b.c|d: \xe9\t\xff", "x-empty:", "te: gzip", "cookie: ; ;"),
    "an odd method": message("g.e+t /"),
    "OPTIONS *": message("OPTIONS *"),
    "a malformed chunk": message("POST /", "transfer-encoding: chunked", body="1\r\na\r\nx\r\n"),
    "a control character in the response": message("GET /control"),
    "a wrong length in the response": message("GET /length"),
    "a huge response head": message("GET /huge"),
}


class Origin(Handler):
    def do_POST(self) -> None:
        self.respond(200, self.read_body())


def send(port: int, text: str) -> socket.socket:
    client = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
    client.sendall(text.encode("latin-1"))
    return client


def status(client: socket.socket) -> int | None:
    """Reads the response head, and disconnects."""
    with client, http.client.HTTPResponse(client) as response, contextlib.suppress(ConnectionError):
        response.begin()
        return response.status
    return None


@contextlib.contextmanager
def beside_posts(port: int, what: str, problems: list[str]) -> Iterator[None]:
    posts = [send(port, message("POST /", "content-length: 2", "expect: 100-continue")) for _ in range(POSTS)]
    for post in posts:
        # Skein sends this once the request has its upstream stream.
        check_equal("the interim response", post.recv(100), b"HTTP/1.1 100 Continue\r\n\r\n")
    yield
    for post in posts:
        with contextlib.suppress(ConnectionError):
            post.sendall(b"ab")
    if failed := sum(status(post) != 200 for post in posts):
        problems.append(f"{what}: {failed} of {POSTS} other clients' POSTs failed")


def check_isolation(edges: Ports) -> None:
    problems: list[str] = []
    for server in SERVERS:
        for name, text in (SERVED | MAY_FAIL).items():
            with beside_posts(edges[server], f"{server}, {name}", problems):
                found = status(send(edges[server], text))
            if name in SERVED and found != 200:
                problems.append(f"{server}, {name}: status {found}")
    with beside_posts(edges["node"], "node, cancelled requests", problems):
        clients = [send(edges["node"], message("GET /endless")) for _ in range(CANCELLATIONS)]
        for client in clients:
            check_equal("the start of a response", client.recv(12), b"HTTP/1.1 200")
        for client in clients:
            client.close()
        until("Node responds after the cancellations", lambda: status(send(edges["node"], message("GET /"))) == 200)
    check(not problems, "\n".join(["requests failed:", *problems]))
    passed(f"other clients' POSTs survive {len(SERVED | MAY_FAIL)} requests to each of {', '.join(SERVERS)}")
    passed(f"they survive {CANCELLATIONS} cancelled requests")


async def check_grpc_streams(edge: str, upstream: str) -> None:
    finished = asyncio.Event()

    async def watch(request: bytes, _context: object) -> AsyncIterator[bytes]:
        yield request
        await finished.wait()

    async def echo(request: bytes, _context: object) -> bytes:
        return request

    methods = {"Watch": grpc.unary_stream_rpc_method_handler(watch), "Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("test.Shop", methods)])
    server.add_insecure_port(upstream)
    await server.start()
    async with grpc.aio.insecure_channel(edge) as channel:
        streams = []
        for _ in range(GRPC_STREAMS):
            streams.append(channel.unary_stream("/test.Shop/Watch")(b"a", timeout=TIMEOUT_SECONDS))
            check_equal("the first message", await streams[-1].read(), b"a")
        check_equal("the reply", await channel.unary_unary("/test.Shop/Echo")(b"b", timeout=TIMEOUT_SECONDS), b"b")
        check(not any(stream.done() for stream in streams), "a stream has ended")
        finished.set()
        check_equal("the statuses", {await stream.code() for stream in streams}, {grpc.StatusCode.OK})
    await server.stop(None)
    passed(f"a unary call succeeds beside {GRPC_STREAMS} open streams of its channel")


def check_recycling(box: Sandbox, edge: str, ports: Ports) -> None:
    config = box.write("recycling.conf", RECYCLING_NGINX.format(h1=ports.address("h1"), h2=ports.address("h2")))
    nginx = box.start("recycling", "nginx", "-e", "stderr", "-p", box.home, "-c", config)
    until("nginx listens", lambda: not is_refused(ports.ip, ports["h2"]))

    def upload(method: str, cluster: str, number: int) -> int:
        # A reload closes idle HTTP/1.1 connections without notice, after which a POST is not safe to resend.
        # Only a few reloads reset a shared connection while Skein writes to it.
        period = 60 if cluster == "h2" else 500
        if number % period == period // 2 and (method, cluster) != ("POST", "h1"):
            nginx.send_signal(signal.SIGHUP)
        return request(f"http://{edge}/{cluster}/{method}/{number}", method, UPLOAD).status

    for method, cluster in [("POST", "h1"), ("PUT", "h1"), ("POST", "h2")]:
        with ThreadPoolExecutor(32) as clients:
            statuses = Counter(clients.map(upload, [method] * UPLOADS, [cluster] * UPLOADS, range(UPLOADS)))
        check_equal(f"the statuses of {method} over {cluster}", statuses, {200: UPLOADS})
    nginx.stop()
    posts = Counter(line for line in (box.home / "processed.log").read_text().split() if "POST" in line)
    check_equal("how often nginx processed each POST", Counter(posts.values()), {1: 2 * UPLOADS})
    passed(f"none of {3 * UPLOADS} uploads of 100 kB is lost while nginx recycles connections, and no POST is repeated")


def check_slow_clients(box: Sandbox, port: int, ports: Ports) -> None:
    box.write("wsgi.py", WSGI)
    box.start("gunicorn", "gunicorn", "--workers=1", "--timeout=0", "--bind", ports.address("gunicorn"), "wsgi:app")
    until("gunicorn responds", lambda: status(send(port, message("GET /"))) == 200)

    def start_upload(path: str, framing: str) -> socket.socket:
        client = send(port, message(f"POST {path}", framing, "expect: 100-continue"))
        check_equal("the interim response", client.recv(100), b"HTTP/1.1 100 Continue\r\n\r\n")
        return client

    with start_upload("/streamed", "content-length: 2"):
        check_equal("the status beside a streamed upload", status(send(port, message("GET /streamed"))), 504)
    sized, chunked = start_upload("/", "content-length: 2"), start_upload("/", "transfer-encoding: chunked")
    reader = send(port, message(f"GET /?{DOWNLOAD_BYTES}"))
    reader.recv(1, socket.MSG_PEEK)
    check_equal("the status beside slow clients", status(send(port, message("GET /"))), 200)
    sized.sendall(b"ab")
    chunked.sendall(b"1\r\na\r\n1\r\nb\r\n0\r\n\r\n")
    for client, expected in [(sized, b"ab"), (chunked, b"ab"), (reader, bytes(DOWNLOAD_BYTES))]:
        with client, http.client.HTTPResponse(client) as response:
            response.begin()
            check(response.read() == expected, "a slow client got the wrong body")
    passed("with buffering, slow clients leave gunicorn's only worker free, and a chunked upload has a length")


def start(box: Sandbox, node: Node, edges: Ports, ports: Ports) -> None:
    nginx = NGINX.format(bind=ports.address("nginx"), origin=Upstream(handler=Origin).address)
    box.start("nginx", "nginx", "-e", "stderr", "-p", box.home, "-c", box.write("nginx.conf", nginx))
    box.start("node", "node", box.write("server.js", NODE), ports["node"])
    box.write("application.py", ASGI)
    box.start("hypercorn", "hypercorn", "--bind", ports.address("hypercorn"), "application:app")
    configs = (CONFIG.format(name=it, bind=edges.address(it), upstream=ports.address(it)) for it in (*SERVERS, "grpc"))
    node.apply("".join(configs), "--wait")
    until("the upstreams listen", lambda: not any(is_refused(ports.ip, ports[server]) for server in SERVERS))


def main() -> None:
    _, open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))
    with sandbox(isolated=True) as box:
        edges, ports = Ports(), Ports()
        node = single_node(box, "--workers=1")
        start(box, node, edges, ports)
        check_isolation(edges)
        asyncio.run(check_grpc_streams(edges.address("grpc"), ports.address("grpc")))
        upstreams = {name: ports.address(name) for name in ("h1", "h2", "gunicorn")}
        node.apply(BUFFERING.format(bind=edges.address("buffering"), **upstreams), "--wait")
        check_recycling(box, edges.address("buffering"), ports)
        check_slow_clients(box, edges["buffering"], ports)


if __name__ == "__main__":
    main()
