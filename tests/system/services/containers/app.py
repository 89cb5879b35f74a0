# part-of: containers
"""Responds on two ports with its name, the port and the caller. `GET /HOST` returns the response of that host."""

import http.client
import signal
import sys
import threading
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer


class App(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        caller = self.headers.get("x-skein-caller", "anonymous").rpartition("/")[2]
        status, body = 200, f"{sys.argv[1]} {self.connection.getsockname()[1]} {caller}".encode()
        if host := self.path[1:]:
            try:
                connection = http.client.HTTPConnection(host)
                connection.request("GET", "/")
                response = connection.getresponse()
                status, body = response.status, response.read()
            except OSError as error:
                status, body = 424, repr(error).encode()
        # In one write, because a response that a kill cuts short cannot be retried.
        self.wfile.write(f"HTTP/1.0 {status} -\r\ncontent-length: {len(body)}\r\n\r\n".encode() + body)


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
signal.signal(signal.SIGHUP, lambda *_: print("reloaded", flush=True))
for port in (8000, 9001):
    threading.Thread(target=ThreadingTCPServer(("", port), App).serve_forever, daemon=True).start()
print("started", flush=True)
while True:
    signal.pause()
