#!/usr/bin/env python3
# tier: long
# area: operations
# summary: Each path that a flag names stops responding; the store and the proxy keep working, and doctor names it
# needs: root ip unshare openssl pebble named
# takes: 3m
"""One server that has every path flag, each on a mount of its own, and one control thread, which one call can block."""

import contextlib
import json
import re
import shutil
import signal
import ssl
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from harness.acme import Pebble, start_bind
from harness.certificates import make_certificate
from harness.checks import TRANSIENT_ERRORS, check, check_equal, passed, skip, until
from harness.client import request
from harness.hosts import descendants
from harness.mounts import hung
from harness.nodes import LoopbackNode
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Upstream

IP, XDS_PORT = "127.0.0.1", 18000
TLS_FILES = {"cert": "node.pem", "key": "node.key", "trusted-ca": "ca.pem"}
TLS = {f"{port}-{kind}-file": it for port in ("client", "peer", "admin", "xds") for kind, it in TLS_FILES.items()}
# What each flag names, within its mount.
PATHS = {
    **TLS,
    "config": "node.yaml",
    "gossip-key-file": "gossip.key",
    "audit-log": "audit.jsonl",
    "acme-dns-command": "dns-command",
    "service-socket": "skein.sock",
    "files-root": "www",
    "snapshot-dir": "snapshots",
}
# The node does not keep the name of its config file.
NOT_REPORTED = {"config"}
# Longer than the period of every task that uses one of the paths.
HANG_SECONDS = 40
# Enough for three checks of a files root to time out.
PERIODIC_SECONDS = 25
# The threads that wait for a path: at most two for each, and those of one files root.
HUNG_THREADS_MAX = 2 * len(PATHS) + 16
CALL_SECONDS = 15
SITE = """
{{ kind: Listener, name: http, bind: ":80", protocol: http }}
---
{{ kind: Cluster, name: app, endpoints: ["{upstream}"] }}
---
kind: VirtualHost
name: site
listeners: [http]
domains: ["*"]
routes:
  - {{ match: {{ path_prefix: /files }}, files: {{ root: {root} }} }}
  - {{ to: app }}
"""
WILDCARD = """
{{ kind: Defaults, acme: {acme} }}
---
{{ kind: Listener, name: https, bind: ":443", protocol: http, tls: auto }}
---
{{ kind: VirtualHost, name: secure, listeners: [https], domains: ["*.example.com"], routes: [{{ to: app }}] }}
"""


class Server(LoopbackNode):
    def __init__(self, box: Sandbox) -> None:
        super().__init__(box, "n1", IP)
        self.mounts = {flag: box.home / "mounts" / flag for flag in PATHS}
        self.paths = {flag: self.mounts[flag] / name for flag, name in PATHS.items()}
        ca, _ = make_certificate(box, "ca")
        self.tls = ssl.create_default_context(cafile=ca)
        self.tls.load_cert_chain(*make_certificate(box, "node", f"IP:{IP}", ca="ca"))
        box.write("node.yaml", "workers: 1\ncontrol-threads: 1\n")
        box.write("gossip.key", box.skein("keygen")).chmod(0o600)
        box.write("dns-command", "#!/bin/sh\n").chmod(0o755)
        for flag, name in PATHS.items():
            self.mounts[flag].mkdir(parents=True)
            if (box.home / name).is_file():
                shutil.copy(box.home / name, self.paths[flag])
        self.paths["files-root"].mkdir()

    def launch(self, snapshot_interval: str = "1h") -> "Server":
        self.flags = [f"--{flag}={path}" for flag, path in self.paths.items()]
        self.flags += [f"--xds-addr={IP}:{XDS_PORT}", f"--snapshot-interval={snapshot_interval}"]
        self.start("node")
        return self

    def connection_flags(self) -> list[str]:
        return [f"--endpoints=https://{self.address('client')}", "--cacert=ca.pem", "--cert=node.pem", "--key=node.key"]

    def is_ready(self) -> bool:
        try:
            return request(f"https://{self.address('admin')}/ready", tls=self.tls, seconds=CALL_SECONDS).status == 200
        except TRANSIENT_ERRORS:
            return False

    def hang(self, flags: Iterable[str]) -> contextlib.AbstractContextManager[None]:
        return hung(*(self.mounts[flag] for flag in flags))

    def proxies(self) -> bool:
        return request(f"http://{IP}/", seconds=CALL_SECONDS).status == 200

    def check_working(self) -> None:
        """Every call makes a new connection, and so a TLS handshake."""
        value = str(time.monotonic())
        self.skein("put", "/key", value, seconds=CALL_SECONDS)
        check(value in self.skein("get", "/key", seconds=CALL_SECONDS), "a read missed the last write")
        check(self.is_ready(), "the node is not ready")
        check(self.proxies(), "a proxied request failed")

    def doctor(self) -> str:
        done = self.host.attempt("skein", "doctor", "-o", "json", *self.connection_flags())
        check(done.stdout, f"doctor failed: {done.stderr}")
        return done.stdout

    def reported(self) -> set[str]:
        """The flags whose paths `doctor` says do not respond."""
        lines = [it for it in self.doctor().splitlines() if "does not respond" in it or "has stalled" in it]
        return {flag for flag, path in self.paths.items() if any(str(path) in it for it in lines)}

    def wait_until_reported(self, flags: Iterable[str]) -> None:
        expected = set(flags) - NOT_REPORTED
        until(f"doctor names only {sorted(expected)}", lambda: self.reported() == expected, 30)

    def hung_threads(self) -> list[str]:
        return [(it / "comm").read_text().strip() for it in threads_in_mounts(self.process.pid)]

    def terminate(self) -> int:
        self.process.send_signal(signal.SIGTERM)
        until("SIGTERM ends the node", lambda: not self.is_running(), 30)
        return self.process.returncode


def threads_in_mounts(pid: int) -> Iterator[Path]:
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):
            # A second call for the same name waits for the lookup of the first. If it is a mkdir, it waits for the
            # directory's lock in filename_create, before any lookup of its own.
            if re.search("fuse|lookup|path_openat|filename_create", (thread / "stack").read_text()):
                yield thread


def check_flags(box: Sandbox) -> None:
    flags = re.findall(r"(?m)^ +(?:-\w, )?--([\w-]+) <(.+?)>", box.skein("node", "--help"))
    is_path = re.compile(r"\b(FILE|DIR|PATH|SOCKET|PROGRAM|COMMAND)S?\b")
    found = {flag for flag, value in flags if is_path.search(f"{flag.upper()} {value}")}
    check_equal("the flags that name a path", sorted(found), sorted({*PATHS, "data-dir"}))


def keep_working(server: Server, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        server.check_working()
        server.doctor()
        with contextlib.suppress(*TRANSIENT_ERRORS):
            request(f"http://{IP}/files/{time.monotonic()}", seconds=0.1)


def all_paths_after_a_restart(server: Server) -> None:
    """The newest snapshot is from the previous process, and the next one is not due."""
    until("a snapshot is saved", lambda: any(server.paths["snapshot-dir"].glob("*.skein")))
    server.restart()
    until("the node has found its snapshot", lambda: "no snapshot yet" not in server.doctor())
    with server.hang(PATHS):
        keep_working(server, HANG_SECONDS)
        server.wait_until_reported(PATHS)
        threads = server.hung_threads()
        check(0 < len(threads) <= HUNG_THREADS_MAX, f"{len(threads)} threads wait for the mounts: {threads}")
        check_equal("the exit code", server.terminate(), 0)
    passed(f"all paths hang after a restart, and {len(threads)} threads wait for them")


def each_path_alone(server: Server) -> None:
    server.launch(snapshot_interval="2s").wait_until_ready()
    for flag in PATHS:
        server.wait_until_reported([])
        with server.hang([flag]):
            server.wait_until_reported([flag])
            server.check_working()
        passed(f"--{flag} hangs")


def during_a_snapshot(server: Server) -> None:
    def snapshots() -> set[str]:
        return {it.name for it in server.paths["snapshot-dir"].glob("*.skein")}

    with server.hang(["snapshot-dir"]):
        keep_working(server, 10)
        check_equal("the threads of the snapshot and of doctor", len(server.hung_threads()), 2)
    before = snapshots()
    until("snapshots resume", lambda: snapshots() - before)
    passed("a snapshot hangs, and the next one is saved once the mount is back")


def during_periodic_calls(server: Server) -> None:
    with server.hang(["files-root", "client-key-file"]):
        deadline = time.monotonic() + PERIODIC_SECONDS
        while time.monotonic() < deadline:
            server.wait_until_reported(["files-root", "client-key-file"])
        check_equal("the threads of two periodic tasks and of doctor", len(server.hung_threads()), 4)
    passed("periodic calls do not pile up")


def during_an_order(server: Server, ca: Pebble) -> None:
    with server.hang(["acme-dns-command"]):
        server.apply(WILDCARD.format(acme=json.dumps({**ca.settings, "dns": {"use_command": True}})))
        until("the CA has an order", ca.count_orders)
        keep_working(server, 10)
        check_equal("the threads of the order and of doctor", len(server.hung_threads()), 2)
        # Until it has executed the program, a child has the node's ports and locks.
        check_equal("the node's children", descendants(server.process.pid), [])
        check_equal("the exit code", server.terminate(), 0)
    passed("the DNS command hangs during an order")


def at_the_start(server: Server) -> None:
    with server.hang(["snapshot-dir", "audit-log", "service-socket", "files-root", "acme-dns-command"]):
        server.launch().wait_until_ready().check_working()
        check_equal("the exit code", server.terminate(), 0)
    with server.hang(["client-key-file"]):
        server.launch().process.wait_for("the proxy keeps serving")
        check(server.proxies(), "a proxied request failed")
        check(str(server.paths["client-key-file"]) in server.process.log(), "the log does not name the file")
    server.wait_until_ready().check_working()
    server.terminate()
    with server.hang(["gossip-key-file"]):
        server.launch().process.wait_for(f"{server.paths['gossip-key-file']}: the file system")
        check(server.process.wait(CALL_SECONDS), "the node started without its gossip key")
    passed("paths hang from the start")


def main() -> None:
    with sandbox(isolated=True) as box:
        if not Path("/dev/fuse").exists():
            skip("the kernel has no FUSE")
        check_flags(box)
        box.replace_file("/etc/resolv.conf", f"nameserver {IP}\n")
        start_bind(box, IP)
        ca, server = Pebble(box), Server(box)
        server.launch().wait_until_ready()
        server.apply(SITE.format(upstream=Upstream().address, root=server.paths["files-root"]))
        until("the proxy has the config", server.proxies)
        all_paths_after_a_restart(server)
        each_path_alone(server)
        during_a_snapshot(server)
        during_periodic_calls(server)
        during_an_order(server, ca)
        at_the_start(server)


if __name__ == "__main__":
    main()
