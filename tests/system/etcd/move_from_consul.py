#!/usr/bin/env python3
# tier: long
# area: store imports
# summary: The guide to keys, and imports from a real Consul that are interrupted and lose their leader
# needs: ip unshare etcdctl consul=conda:consul
# takes: 1m
"""Moves keys from a real Consul to a mesh made by `skein init`, and reads them back with etcdctl."""

import base64
import json
import re
import signal

from harness.addresses import Ports
from harness.checks import TIMEOUT_SECONDS, check, check_equal, confirm, passed, until
from harness.hosts import Host, Process
from harness.manual import code_blocks
from harness.meshes import Mesh, loopback_nodes
from harness.sandbox import sandbox

SHOP = {
    "shop/db/": b"",
    "shop/db/url": b"postgres://db/shop?a=<1>&b=2\r\n",
    "shop/empty": b"",
    "shop/größe mit Leerzeichen": "größer".encode(),
    # Consul's largest value.
    **{f"shop/blob{n}": bytes(range(256)) * 2048 for n in range(4)},
}
BULK_KEYS = 30_000


def consul_file(keys: dict[str, bytes]) -> str:
    return json.dumps([{"key": key, "value": base64.b64encode(value).decode()} for key, value in keys.items()])


def start_consul(host: Host) -> None:
    free = Ports("127.0.0.1")
    ports = {name: free[name] for name in ("http", "server", "serf_lan")} | {"dns": -1, "grpc": -1, "serf_wan": -1}
    config = host.write("agent.json", json.dumps({"disable_update_check": True, "ports": ports}))
    host.start("consul", "consul", "agent", "-dev", "-bind=127.0.0.1", "-client=127.0.0.1", f"-config-file={config}")
    host.environment["CONSUL_HTTP_ADDR"] = f"127.0.0.1:{ports['http']}"
    until("Consul has the keys", lambda: host.run("consul", "kv", "import", "-", stdin=consul_file(SHOP)))


def stored(host: Host, prefix: str) -> dict[str, bytes]:
    """What etcdctl reads, without the prefix."""
    script = f'login=$(skein env); eval "$login"; etcdctl --command-timeout=60s get --prefix {prefix} -w json'
    kvs = json.loads(host.run("bash", "-ec", script)).get("kvs", [])
    return {base64.b64decode(kv["key"]).decode()[len(prefix) :]: base64.b64decode(kv.get("value", "")) for kv in kvs}


def follow_the_guide(host: Host) -> None:
    host.write("billing.yaml", "debug: false")
    for block in code_blocks("store/keys.md", {}):
        if block.startswith("{"):
            host.skein("kv", "import", "--dry-run", stdin=block)
        elif block.startswith("kind:"):
            host.skein("apply", "-f", host.write("policy.yaml", block))
        elif not block.startswith("skein:"):
            host.run("bash", "-ec", block)
    check_equal("the copy", stored(host, "staging/"), {"region": b"west", "workers": b"5"})
    check_equal("the converted prefix", stored(host, "billing/"), {"debug": b"false"})
    expected = {key.removeprefix("shop/"): value for key, value in SHOP.items()}
    confirm(stored(host, "shop/") == expected, "etcdctl reads what Consul had")

    host.run("consul", "kv", "put", f"-flags={2**64 - 1}", "flagged", "x")
    export = host.run("consul", "kv", "export")
    refused = host.attempt("skein", "kv", "import", stdin=export)
    confirm(refused.returncode == 3 and "flagged" in refused.stderr, "flags are not dropped silently")
    check_equal("created", host.json("kv", "import", "--drop-flags", stdin=export)["created"], 1)


def use_a_scoped_user(host: Host) -> None:
    for line in (
        "role add team",
        "role grant-permission team readwrite copy/ --prefix",
        "role grant-permission team read shop/ --prefix",
        "user add ann --new-password secret",
        "user grant-role ann team",
    ):
        host.skein(*line.split())
    ann = ("--user=ann", "--password=secret")
    mixed = consul_file({f"copy/{n}": b"" for n in range(200)} | {"shop/new": b""})
    denied = host.attempt("skein", "kv", "import", *ann, stdin=mixed)
    confirm("permission denied" in denied.stderr and not stored(host, "copy/"), "one read-only key prevents all writes")
    host.skein("kv", "import", "--prefix=copy/", *ann, stdin=host.skein("kv", "export", "shop/", *ann))
    confirm(stored(host, "copy/") == SHOP, "a scoped user copies a prefix")
    put = ("put", "copy/once", "1", "--if-absent", "--ttl=1h", *ann)
    host.skein(*put)
    second = host.attempt("skein", *put)
    confirm(second.returncode == 3 and "lease" not in second.stderr, "a scoped user's unused lease is revoked")


def interrupt_and_kill_the_leader(host: Host, mesh: Mesh) -> None:
    keys = {f"{n:06}": str(n).encode() for n in range(BULK_KEYS)}
    path = host.write("bulk.json", consul_file(keys))

    def import_until(index: int) -> Process:
        """Returns a paused import that has written this key. It runs only for the length of one read at a time."""
        process = host.start("import", "skein", "kv", "import", path, "--prefix=bulk/")

        def is_written() -> bool:
            process.send_signal(signal.SIGCONT)
            code = host.attempt("skein", "get", f"bulk/{index:06}").returncode
            process.send_signal(signal.SIGSTOP)
            return code == 0

        until("the import writes", is_written, 300)
        check(process.poll() is None, "the import ended too early")
        return process

    first = import_until(0)
    first.send_signal(signal.SIGTERM)
    check_equal("the exit code", first.stop(signal.SIGCONT), 1)
    reported, found = int(re.findall(r"(\d+) of \d+ keys were", first.log())[0]), len(stored(host, "bulk/"))
    confirm(found in (reported, reported + 128), "an interrupted import reports what it wrote")

    leader = mesh.leader()
    second = import_until(reported + 128)
    second.send_signal(signal.SIGCONT)
    leader.kill()
    check_equal("the exit code", second.wait(3 * TIMEOUT_SECONDS), 0)
    check(stored(host, "bulk/") == keys, "the keys differ")
    check_equal("exported keys", len(host.json("kv", "export", "bulk/")["keys"]), BULK_KEYS)
    passed("the repeated import completes through a leader kill")


def main() -> None:
    with sandbox(isolated=True) as box:
        box.environment["SKEIN_TIMEOUT"] = "30s"
        start_consul(box)
        nodes = loopback_nodes(box, 3, "--service-dns=off")
        for node in nodes:
            node.flags.append(f"--service-socket=@skein-{node.ip}")
        mesh = Mesh(nodes).init()
        box.skein("login", mesh.server().token("admin"))
        follow_the_guide(box)
        use_a_scoped_user(box)
        interrupt_and_kill_the_leader(box, mesh)


if __name__ == "__main__":
    main()
