#!/usr/bin/env python3
# tier: long
# area: store
# summary: Keys over HTTP in a secure mesh; the cost of 10,000 waiting GETs, and of a change beside Consul
# needs: ip unshare curl consul=conda:consul
# takes: 3m
# alone: it measures CPU time and memory
"""Each waiting client has its own HTTP/1.1 connection, on which it has already received one response.

The figures are the CPU time and resident memory of the server's process. Kernel memory for sockets is not included.
"""

import http.client
import json
import os
import re
import resource
import ssl
import time
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path

from harness.addresses import Ports
from harness.checks import TIMEOUT_SECONDS, check, check_equal, confirm, passed, until
from harness.client import request
from harness.manual import code_blocks
from harness.meshes import Mesh
from harness.nodes import LoopbackNode, Node
from harness.sandbox import Sandbox, sandbox

WAITERS = 10_000
WAITER_BYTES_MAX = 16 << 10
WRITES = 6_000
# Leaves a margin for noise. Visiting every waiter on each write would cost several times as much.
WRITE_COST_RATIO_MAX = 1.2
FOLLOWERS = 1_000
CHANGES = 20
KEYS = 20
# The time that a server gets to read the repeated requests.
SETTLE_SECONDS = 1.0


class Follower:
    """Repeats a GET of the prefix `shop/` on one connection."""

    def __init__(self, address: str, is_consul: bool = False, tls: ssl.SSLContext | None = None) -> None:
        self.connection = (
            http.client.HTTPSConnection(address, timeout=TIMEOUT_SECONDS, context=tls)
            if tls
            else http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)
        )
        self.login = {"Authorization": f"Basic {b64encode(b'ann:secret').decode()}"} if tls else {}
        self.is_consul, self.version = is_consul, ""
        self.wait()
        self.read()

    def wait(self) -> None:
        if self.is_consul:
            self.connection.request("GET", f"/v1/kv/shop/?recurse&wait=10m&index={self.version or 0}")
        else:
            headers = {"If-None-Match": self.version, **self.login}
            self.connection.request("GET", "/v1/keys/shop/?wait=10m", None, headers)

    def read(self) -> None:
        response = self.connection.getresponse()
        response.read()
        version = response.headers["X-Consul-Index" if self.is_consul else "ETag"]
        check(response.status == 200 and version != self.version, f"a response without a change: {response.status}")
        self.version = version


def put(url: str, value: object) -> None:
    check(request(url, "PUT", str(value)).status in (200, 204), f"failed to write {url}")


def fill(url: str) -> None:
    for n in range(KEYS):
        put(f"{url}/shop/key{n}", "x" * 32)


def cpu_clock(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize()


def waiting(node: Node) -> int:
    metrics = node.admin("/metrics").text
    return int(re.findall(r"^etcd_debugging_mvcc_watcher_total (\d+)", metrics, re.MULTILINE)[0])


def write_costs(*nodes: Node) -> list[float]:
    """For each node, the CPU seconds of a write that no client waits for. They take turns, to share the noise."""
    connections = [http.client.HTTPConnection(it.address("client"), timeout=TIMEOUT_SECONDS) for it in nodes]
    before = [cpu_clock(it.process.pid) for it in nodes]
    for n in range(WRITES):
        for connection in connections:
            connection.request("PUT", "/v1/keys/elsewhere", str(n))
            response = connection.getresponse()
            check_equal("a write", (response.status, response.read()), (204, b""))
    return [(cpu_clock(it.process.pid) - start) / WRITES for it, start in zip(nodes, before, strict=True)]


def change_cost(pid: int, url: str, followers: list[Follower]) -> float:
    """The CPU seconds of one write, all responses, and all repeated requests, less those of an idle server."""

    def wait_again() -> None:
        for follower in followers:
            follower.wait()
        time.sleep(SETTLE_SECONDS)

    wait_again()
    started, before = time.monotonic(), cpu_clock(pid)
    for n in range(CHANGES):
        put(f"{url}/shop/key0", n)
        for follower in followers:
            follower.read()
        wait_again()
    after = cpu_clock(pid)
    time.sleep((time.monotonic() - started) / 2)
    idle = (cpu_clock(pid) - after) * 2
    for follower in followers:
        follower.connection.close()
    return (after - before - idle) / CHANGES


def hold_waiters(node: Node, connect: Callable[[], Follower]) -> tuple[list[Follower], float]:
    """Also returns the bytes for each: the greater of the figures before and after a change."""
    others, before, followers = waiting(node), resident_bytes(node.process.pid), []

    def measure() -> float:
        until("all requests wait", lambda: waiting(node) == others + WAITERS)
        return (resident_bytes(node.process.pid) - before) / WAITERS

    for _ in range(WAITERS):
        followers.append(connect())
        followers[-1].wait()
    first = measure()
    node.skein("put", "shop/key1", "changed")
    for follower in followers:
        follower.read()
        follower.wait()
    check_equal("the versions", len({it.version for it in followers}), 1)
    return followers, max(first, measure())


def stop(node: Node, followers: list[Follower]) -> None:
    check_equal("the exit code", node.stop(), 0)
    check_equal("the responses to a shutdown", {it.connection.getresponse().status for it in followers}, {503})
    for follower in followers:
        follower.connection.close()


def measure_skein(box: Sandbox) -> float:
    node, control = (Mesh([LoopbackNode(box, it, "127.0.0.1")]).bootstrap().leader() for it in ("busy", "control"))
    url = f"http://{node.address('client')}/v1/keys"
    fill(url)
    followers, each = hold_waiters(node, lambda: Follower(node.address("client")))
    beside, alone = write_costs(node, control)
    print(f"{WAITERS} waiters: {each / 1024:.1f} KiB each; a write: {beside * 1e6:.0f} us, {alone * 1e6:.0f} without")
    confirm(each <= WAITER_BYTES_MAX, "a waiter takes at most 16 KiB")
    confirm(beside <= alone * WRITE_COST_RATIO_MAX, "waiters do not slow writes elsewhere")
    stop(node, followers)
    control.stop()
    passed("one change reaches every waiter, and a shutdown ends every wait")
    node.start().wait_until_ready()
    return change_cost(node.process.pid, url, [Follower(node.address("client")) for _ in range(FOLLOWERS)])


def measure_consul(box: Sandbox) -> float:
    free = Ports("127.0.0.1")
    ports = {name: free[name] for name in ("http", "server", "serf_lan")} | {"dns": -1, "grpc": -1, "serf_wan": -1}
    settings = {"disable_update_check": True, "ports": ports, "limits": {"http_max_conns_per_client": 2 * FOLLOWERS}}
    flags = ["-bind=127.0.0.1", "-client=127.0.0.1", f"-config-file={box.write('agent.json', json.dumps(settings))}"]
    consul = box.start("consul", "consul", "agent", "-dev", "-log-level=warn", *flags)
    address = free.address("http")
    url = f"http://{address}/v1/kv"
    until("Consul has a leader", lambda: request(f"{url}/ready", "PUT", "").status == 200)
    fill(url)
    return change_cost(consul.pid, url, [Follower(address, is_consul=True) for _ in range(FOLLOWERS)])


def use_a_secure_mesh(box: Sandbox) -> None:
    audit = box.home / "audit.log"
    node = Mesh([LoopbackNode(box, "secure", "127.0.0.1", f"--audit-log={audit}", "--public-metrics")]).init().server()
    node.skein("role", "add", "shop")
    node.skein("role", "grant-permission", "shop", "readwrite", "shop/", "--prefix")
    node.skein("user", "add", "ann", "--new-password=secret")
    node.skein("user", "grant-role", "ann", "shop")
    box.write("ca.pem", node.skein("ca", "export"))
    url = f"https://{node.address('client')}/v1/keys"
    for block in code_blocks("store/http.md", {"10.0.0.1:2379": node.address("client"), "30s": "1s"}):
        check("remedy" not in box.run("bash", "-ec", block, env={"PASSWORD": "secret"}), f"an error in {block}")
    check_equal("the manual's last write", node.skein("get", "shop/workers").split()[-1], "5")

    def status(key: str, *flags: str) -> str:
        flags += ("-s", "--cacert", "ca.pem", "-o", os.devnull, "-w", "%{http_code}")
        return box.run("curl", *flags, f"{url}/{key}")

    ann = ("-u", "ann:secret")
    check_equal("without a password", status("shop/"), "401")
    check_equal("a wrong password", status("shop/wrong", "-u", "ann:guess"), "401")
    check_equal("another prefix", status("other/", *ann), "403")
    check_equal("a web page", status("shop/page", *ann, "-X", "DELETE", "-H", "Origin: null"), "403")
    check_equal("any name with TLS", status("shop/", *ann, "--http1.1", "-H", "Host: store.example"), "200")
    check_equal("HEAD with HTTP/2", status("shop/", *ann, "--http2", "--head"), "200")
    for role, expected in {"viewer": ["200", "403"], "monitor": ["403", "403"]}.items():
        box.skein("login", node.token(role), f"--context={role}")
        login = box.run("bash", "-ec", f'eval "$(skein env --context={role})"; echo $ETCDCTL_CERT $ETCDCTL_KEY').split()
        flags = ("--cert", login[0], "--key", login[1])
        check_equal(f"a {role}", [status(role + "/", *flags), status(role, *flags, "-X", "PUT")], expected)
    tls = ssl.create_default_context(cafile=box.home / "ca.pem")
    followers, each = hold_waiters(node, lambda: Follower(node.address("client"), tls=tls))
    passed(f"{WAITERS} waiters with TLS and a password take {each / 1024:.1f} KiB each")
    stop(node, followers)
    lines = [it for it in map(json.loads, audit.read_text().splitlines()) if it["action"].startswith("KV/")]
    found = [(it["action"], it["outcome"], re.findall(r'"key": "(.*?)"', json.dumps(it["target"]))) for it in lines]
    writes = [("KV/Txn", "ok", [f"shop/{key}"]) for key in ("workers", "db/host", "workers")]
    denied = [("KV/Range", "denied", [key]) for key in ("shop/", "shop/wrong", "other/")]
    denied += [("KV/Txn", "denied", [key]) for key in ("shop/page", "viewer")]
    denied += [("KV/Range", "denied", ["monitor/"]), ("KV/Txn", "denied", ["monitor"])]
    check_equal("the audit log", found, [*writes, *denied, ("KV/Put", "ok", ["shop/key1"])])
    confirm('"ann"' in json.dumps(lines[0]), "the audit log has the writes with their user, the denials, and no reads")


if __name__ == "__main__":
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    with sandbox(isolated=True) as box:
        for name, measure in {"Skein": measure_skein, "Consul": measure_consul}.items():
            passed(f"one change with {FOLLOWERS} waiters costs {name} {measure(box) * 1e3:.0f} ms of CPU")
        # Last, because its logins become the current context.
        use_a_secure_mesh(box)
