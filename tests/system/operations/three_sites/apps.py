"""The workloads: `api` responds with its host name, and `web` calls it four times a second and prints each result."""

import http.client
import http.server
import json
import os
import socket
import sys
import threading
import time


class Api(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(503 if self.path == "/health" and os.path.exists("unhealthy") else 200)
        self.end_headers()
        self.wfile.write(socket.gethostname().encode())

    def log_message(self, *_: object) -> None:
        pass


def call() -> None:
    start, connection = time.monotonic(), http.client.HTTPConnection("api", timeout=4)
    try:
        connection.request("GET", "/")
        response = connection.getresponse()
        body = response.read().decode()
        result = body if response.status == 200 else f"error: {response.status} {body}"
    except (OSError, http.client.HTTPException) as error:
        result = f"error: {error}"
    os.write(1, f"{json.dumps([start, result])}\n".encode())


def api() -> None:
    # HTTPServer would look up its own name.
    socket.getfqdn = str
    http.server.ThreadingHTTPServer(("", 8000), Api).serve_forever()


def web() -> None:
    while True:
        threading.Thread(target=call).start()
        time.sleep(0.25)


{"api": api, "web": web}[sys.argv[1]]()
