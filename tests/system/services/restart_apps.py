# part-of: service-restarts
"""The instances and the callers. The first argument names one of the functions in `PROGRAMS`."""

import http.client
import json
import os
import socket
import socketserver
import sys
import time
import urllib.parse
from contextlib import closing
from functools import partial

from harness.checks import TIMEOUT_SECONDS, TRANSIENT_ERRORS, check
from harness.traffic import Traffic
from harness.upstreams import Handler, Upstream

ECHO = ("echo.skein", 7000)


def post(connection: http.client.HTTPConnection, target: str = "/") -> None:
    """A POST, because no retry policy may repeat one that was lost."""
    try:
        connection.request("POST", target, b"order")
        response = connection.getresponse()
        body = response.read()
        check((response.status, body) == (200, b"order"), f"status {response.status}: {body!r}")
    except TRANSIENT_ERRORS:
        connection.close()
        raise


def post_once(host: str, target: str = "/") -> None:
    with closing(http.client.HTTPConnection(host, timeout=TIMEOUT_SECONDS)) as connection:
        post(connection, target)


def open_echo() -> socket.socket:
    connection = socket.create_connection(ECHO, TIMEOUT_SECONDS)
    connection.sendall(b"x")
    check(connection.recv(1) == b"x", "the connection was closed")
    return connection


def serve_http(port: str, next_host: str = "") -> None:
    """Echoes each body, after a call of its own to `next_host`."""

    class Orders(Handler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["content-length"]))
            try:
                if next_host:
                    post_once(next_host)
            except TRANSIENT_ERRORS as error:
                return self.respond(500, f"calling {next_host}: {error!r}")
            self.respond(200, body.decode())

    Upstream(port=int(port), handler=Orders).thread.join()


def serve_tcp(port: str) -> None:
    class Echo(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            while data := self.request.recv(1):
                self.request.sendall(data)

    socketserver.ThreadingTCPServer(("127.0.0.1", int(port)), Echo).serve_forever()


def hold() -> None:
    """Keeps an idle connection, as a database pool does."""
    with open_echo() as connection:
        print("connected", flush=True)
        connection.recv(1)


def call(*kinds: str) -> None:
    """Prints the kind, start, end and error of each call. A kind that is not special is a host."""
    proxy = urllib.parse.urlsplit(os.environ.get("http_proxy", "")).netloc
    special = {
        "tcp": lambda: open_echo().close(),
        "proxy": partial(post_once, proxy, "http://api.skein/"),
        "keep-alive": partial(post, http.client.HTTPConnection("api.skein", timeout=TIMEOUT_SECONDS)),
    }
    clients = [Traffic(it, special.get(it, partial(post_once, it)), 0.03) for it in kinds]
    while True:
        time.sleep(0.05)
        for client in clients:
            while client.outcomes:
                outcome = client.outcomes.pop(0)
                print(json.dumps([client.name, outcome.started, outcome.ended, outcome.error]), flush=True)


PROGRAMS = {"http": serve_http, "tcp": serve_tcp, "hold": hold, "call": call}

if __name__ == "__main__":
    PROGRAMS[sys.argv[1]](*sys.argv[2:])
