# part-of: service-links
"""Servers that report their connections, and clients that hold some: `link_apps.py FUNCTION ARGUMENTS`."""

import contextlib
import os
import resource
import selectors
import socket
import socketserver
import sys


class Echo(socketserver.StreamRequestHandler):
    """Responds to a GET with the machine's name and the client's address, and echoes any other line."""

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            for line in self.rfile:
                if line.startswith(b"GET "):
                    while self.rfile.readline().strip():
                        pass
                    self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{os.uname().nodename} {self.client_address[0]}".encode())
                    if line.startswith(b"GET /stream "):
                        self.rfile.read()
                    return
                self.wfile.write(line)
        print("ended", flush=True)


def serve(port: str) -> None:
    socketserver.ThreadingTCPServer(("127.0.0.1", int(port)), Echo).serve_forever()


def hold(host: str, port: str) -> None:
    """Sends each line of the input on one connection, and prints what comes back."""
    with socket.create_connection((host, int(port))) as connection, connection.makefile() as received:
        for line in sys.stdin:
            connection.sendall(line.encode())
            print(received.readline(), end="", flush=True)


def streams(host: str, count: str) -> None:
    """Opens silent responses. For each line of the input, prints how many have ended."""
    selector = selectors.DefaultSelector()
    for _ in range(int(count)):
        connection = socket.create_connection((host, 80))
        connection.sendall(f"GET /stream HTTP/1.0\r\nhost: {host}\r\n\r\n".encode())
        received = b""
        while not received.endswith(b"127.0.0.6"):
            received += connection.recv(4096) or sys.exit(f"a stream ended: {received!r}")
        selector.register(connection, selectors.EVENT_READ)
    for line in sys.stdin:
        print(f"{line.strip()}: {len(selector.select(0))} ended", flush=True)


if __name__ == "__main__":
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    {"serve": serve, "hold": hold, "streams": streams}[sys.argv[1]](*sys.argv[2:])
