#!/usr/bin/env python3
# tier: long
# area: store imports
# summary: A running Kubernetes API server moves from etcd to Skein
# needs: ip unshare etcd kube-apiserver openssl
"""Moves a running kube-apiserver from etcd to Skein, while a client creates ConfigMaps and watches them."""

import contextlib
import socket
import threading

from api_server import ApiServer
from etcd_server import start_etcd
from harness.addresses import loopback_block
from harness.checks import confirm, until
from harness.client import request
from harness.meshes import Mesh
from harness.nodes import DEFAULT_PORTS, LoopbackNode
from harness.sandbox import sandbox

SUBNET = loopback_block()
ETCD, SKEIN, BALANCER = (f"{SUBNET}.{host}" for host in (1, 2, 3))


class Balancer:
    """A TCP proxy in front of the store, so that the API server need not restart."""

    def __init__(self, upstream: str) -> None:
        self.upstream: str | None = upstream
        self.sockets: list[socket.socket] = []
        self.lock = threading.Lock()
        self.listener = socket.create_server((BALANCER, 2379))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            client, _ = self.listener.accept()
            with self.lock:
                if self.upstream is None:
                    client.close()
                    continue
                server = socket.create_connection((self.upstream, 2379))
                self.sockets += [client, server]
            for ends in ((client, server), (server, client)):
                threading.Thread(target=self.relay, args=ends, daemon=True).start()

    @staticmethod
    def relay(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def switch(self, upstream: str | None) -> None:
        with self.lock:
            self.upstream = upstream
            while self.sockets:
                with contextlib.suppress(OSError):
                    self.sockets.pop().shutdown(socket.SHUT_RDWR)


def main() -> None:
    with sandbox(isolated=True) as box:
        etcd = start_etcd(box, "http", ETCD)
        node = LoopbackNode(box, "n1", SKEIN, "--workers=1", "--watch-progress-notify-interval=1s", ports=DEFAULT_PORTS)
        Mesh([node]).bootstrap()
        until("etcd serves", lambda: request(f"http://{ETCD}:2379/health").status == 200)
        balancer = Balancer(ETCD)
        api = ApiServer(box, f"--etcd-servers=http://{BALANCER}:2379")
        api.start_clients("watch=true&resourceVersion=0")
        api.wait_for_writes()
        command = ["skein", "import", "etcd", f"--from=http://{ETCD}:2379", "--timeout=20s", *node.connection_flags()]
        box.start("follow", *command, "--follow").wait_for("caught up with etcd")
        api.wait_for_writes()
        before = api.objects()

        balancer.switch(None)
        print(box.run(*command), end="")
        etcd.kill()
        balancer.switch(SKEIN)
        api.wait_for_writes()
        api.finish()
        confirm(before.items() <= api.objects().items(), "objects keep their uid and resourceVersion")


if __name__ == "__main__":
    main()
