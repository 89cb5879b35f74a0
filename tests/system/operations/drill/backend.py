# part-of: drill causes
"""One application: `backend.py PROTOCOL IP PORT CERTIFICATE`. It prints `listening` once it does.

While the file PORT.flaky exists, it fails every third request. While PORT.slow exists, a request takes two seconds.
With PORT.unavailable it returns 503, with PORT.hung it does not respond, and with PORT.closing it disconnects.
"""

import itertools
import socketserver
import ssl
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from harness.upstreams import Handler, Upstream

REQUEST_NUMBERS = itertools.count()


def should_fail(port: int) -> bool:
    return Path(f"{port}.flaky").exists() and next(REQUEST_NUMBERS) % 3 == 0


class Application(Handler):
    def do_GET(self) -> None:
        if self.behaves("slow"):
            time.sleep(2)
        while self.behaves("hung"):
            time.sleep(0.5)
        if self.behaves("closing"):
            self.close_connection = True
        elif self.behaves("unavailable"):
            self.respond(503)
        else:
            self.respond(500 if should_fail(self.server.state) else 200, "hello")

    def behaves(self, behaviour: str) -> bool:
        return Path(f"{self.server.state}.{behaviour}").exists()

    def do_POST(self) -> None:
        """Accepts spans."""
        self.rfile.read(int(self.headers["content-length"]))
        self.respond(200)


class StreamEcho(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        for line in self.rfile:
            self.wfile.write(line)


class DatagramEcho(socketserver.DatagramRequestHandler):
    def handle(self) -> None:
        self.wfile.write(self.rfile.read())


def serve_grpc(ip: str, port: int) -> object:
    # Only these backends pay for the import.
    import grpc

    def echo(message: bytes, context: Any) -> bytes:
        if should_fail(port):
            context.abort(grpc.StatusCode.INTERNAL, "the database is gone")
        return message

    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("drill.Shop", methods)])
    server.add_insecure_port(f"{ip}:{port}")
    server.start()
    return server


def serve_echo(protocol: str, ip: str, port: int) -> object:
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    socketserver.ThreadingTCPServer.request_queue_size = 512
    if protocol == "tcp":
        server = socketserver.ThreadingTCPServer((ip, port), StreamEcho)
    else:
        server = socketserver.UDPServer((ip, port), DatagramEcho)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


def serve(protocol: str, ip: str, port: int, certificate: str) -> object:
    if protocol == "grpc":
        return serve_grpc(ip, port)
    if protocol in ("tcp", "udp"):
        return serve_echo(protocol, ip, port)
    tls = None
    if protocol == "https":
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(f"{certificate}.pem", f"{certificate}.key")
    return Upstream(ip=ip, port=port, handler=Application, state=port, tls=tls)


def main() -> None:
    protocol, ip, port, certificate = sys.argv[1:]
    # A gRPC server stops when its last reference is dropped.
    _server = serve(protocol, ip, int(port), certificate)
    print("listening", flush=True)
    threading.Event().wait()


if __name__ == "__main__":
    main()
