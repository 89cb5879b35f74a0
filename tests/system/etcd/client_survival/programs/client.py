"""Workers with the PyPI package etcd3. Its client has one server and one token, so an error calls for a new client."""

import itertools
import os
import sys
import threading
import time
from collections.abc import Callable
from urllib.parse import urlsplit

import etcd3

HOSTS = [urlsplit(it).hostname for it in os.environ["ETCDCTL_ENDPOINTS"].split(",")]
ACCESS = {
    "ca_cert": os.environ["ETCDCTL_CACERT"],
    "user": os.environ["ETCDCTL_USER"],
    "password": os.environ["ETCDCTL_PASSWORD"],
    # Workers stand for separate programs, so they share no connection.
    "grpc_options": [("grpc.use_local_subchannel_pool", 1)],
}
TTL = 10


class Worker:
    def __init__(self, name: str) -> None:
        self.name, self.numbers, self.revision = name, itertools.count(1), 0
        self.leases: dict[str, int] = {}

    def report(self, line: str) -> None:
        os.write(1, f"{self.name} {' '.join(line.split())}\n".encode())

    def write(self, client: etcd3.Etcd3Client) -> None:
        for number in self.numbers:
            try:
                client.put(f"/app/writes/{self.name}/{number}", "value")
            except Exception as error:
                self.report(f"write {number} {error!r}")
                raise
            self.report(f"write {number}")
            time.sleep(2)

    def watch(self, client: etcd3.Etcd3Client) -> None:
        events, _ = client.watch("/app/config/feed", start_revision=self.revision + 1)
        for event in events:
            self.revision = event.mod_revision
            self.report(f"event {event.version}")

    def hold(self, client: etcd3.Etcd3Client) -> None:
        while True:
            self.leases = {name: it for name, it in self.leases.items() if list(client.refresh_lease(it))[0].TTL > 0}
            if "lease" not in self.leases:
                lease = client.lease(TTL)
                client.put(f"/app/leases/{self.name}", "value", lease=lease)
                self.leases["lease"] = lease.id
            if "lock" not in self.leases and (lock := client.lock(self.name, ttl=TTL)).acquire(timeout=0):
                self.leases["lock"] = lock.lease.id
            time.sleep(TTL / 3)


def with_failover(job: Callable[[etcd3.Etcd3Client], None], first_host: int, timeout: float) -> None:
    for attempt in itertools.count(first_host):
        try:
            with etcd3.client(HOSTS[attempt % len(HOSTS)], timeout=timeout, **ACCESS) as client:
                job(client)
        except Exception as error:
            print(f"{job.__name__}: {error!r}", file=sys.stderr)
        time.sleep(0.5)


for index, worker in enumerate(map(Worker, sys.argv[1:])):
    for job, timeout in ((worker.write, 5), (worker.watch, 5), (worker.hold, TTL / 3)):
        threading.Thread(target=with_failover, args=[job, index, timeout]).start()
    time.sleep(0.3)
threading.Event().wait()
