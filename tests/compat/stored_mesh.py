#!/usr/bin/env python3
# tier: ci
# area: compat
# summary: The data directories, login and backup of a released mesh with the built-in CA still work
# needs: root ip unshare nsenter curl openssl faketime
# takes: 1m
"""Starts this build on the oldest and the latest tests/compat/*/mesh.tar.xz, and on that of 0.4 for the teams guide.

The machines' clocks are set to a fixed time after the recording, so the result does not depend on today's date.
"""

import argparse
import base64
import json
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import teams_guide
from harness.checks import check, check_equal, confirm, eventually, passed, until
from harness.hosts import Host
from harness.machines import Machine
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox
from migration import DOWNLOAD_SECONDS, Migration, without_migration
from shop import HERE, SITE, Shop, check_policy, web_calls_api

# By then the certificates of the nodes, the login, the services and `tls: internal` have expired.
AGE_SECONDS = 90 * 24 * 3600
# The last release without a boundary between namespaces.
TEAMS_RELEASE = "0.4"
LEASE, LEASE_SECONDS = 7, 10**9
CLERK = "--user=clerk:clerk-password"
# Commands, and the field of their JSON that must stay the same. A backup holds the first group.
STORE = {
    "get stock/ --prefix": "rows",
    "config export": "resources",
    "config history": "versions",
    "auth status": "enabled",
    "user list": "users",
    "user get clerk": "roles",
    "role get clerk": "permissions",
    "cert root": "certificate",
}
MESH = {"status": "mesh_id", "identity list": "identities", "ca status": "roots", "get last": "rows"}
# It is omitted until a packet has been dropped.
OCCASIONAL_METRICS = {"skein_gossip_dropped counter"}


def read(host: Host, fields: dict[str, str]) -> dict[str, Any]:
    return {command: host.json(*command.split())[field] for command, field in fields.items()}


def check_same(where: str, found: Any, recorded: Any) -> None:
    """Objects may have gained fields."""
    if isinstance(recorded, dict) and isinstance(found, dict):
        for name, value in recorded.items():
            check_same(f"{where}: {name}", found.get(name, "no such field"), value)
    elif isinstance(recorded, list) and isinstance(found, list) and len(found) == len(recorded):
        for index, value in enumerate(recorded):
            check_same(f"{where}[{index}]", found[index], value)
    else:
        check_equal(where, found, recorded)


def curl_with_login(shop: Shop, *arguments: str) -> str:
    files = shop.laptop.json("env")
    flags = [word for it in ("cacert", "cert", "key") for word in (f"--{it}", files[f"ETCDCTL_{it.upper()}"])]
    return shop.laptop.run("curl", "-sS", "--fail-with-body", *flags, *arguments)


def call_etcd(shop: Shop, method: str, **fields: object) -> Any:
    url = f"https://{shop.mesh.server().address('client')}/v3/{method}"
    return json.loads(curl_with_login(shop, url, "--data", json.dumps(fields)))


def metrics(shop: Shop) -> set[str]:
    pages = curl_with_login(shop, *(f"https://{node.address('admin')}/metrics" for node in shop.mesh.nodes))
    return set(re.findall(r"(?m)^# TYPE (.+)", pages)) - OCCASIONAL_METRICS


def visit(shop: Shop, node: Node, path: str, port: int = 443, ca: str = "ca.pem") -> str:
    target = ["--resolve", f"{SITE}:{port}:{node.ip}", f"https://{SITE}:{port}{path}"]
    return shop.laptop.run("curl", "-sS", "--fail-with-body", "--cacert", ca, *target)


def check_traffic(shop: Shop) -> None:
    nodes = shop.mesh.nodes
    shop.start_api(nodes[-1])
    shop.start_web(nodes[0])
    eventually("a service calls one on the agent", lambda: web_calls_api(nodes[0]))
    check_policy(nodes[0])
    eventually("every node serves with the Secret", lambda: all(visit(shop, it, "/api") == "edge" for it in nodes))
    eventually(
        "every node has a valid certificate from the internal root",
        lambda: all(visit(shop, it, "/", 8443, "root.pem") == "pages" for it in nodes),
    )


def fill(shop: Shop) -> int:
    """Returns a revision at which the deleted key stock/gone exists."""
    shop.publish("second")
    shop.laptop.write("root.pem", until("there is an internal root", lambda: shop.skein("cert", "root")))
    shop.skein("user", "add", "clerk", "--new-password=clerk-password")
    shop.skein("role", "add", "clerk")
    shop.skein("role", "grant-permission", "clerk", "readwrite", "stock/", "--prefix")
    shop.skein("user", "grant-role", "clerk", "clerk")
    revision = shop.laptop.json("put", "stock/gone", "sold")["revision"]
    shop.skein("del", "stock/gone")
    # Enough for the servers to write snapshots and purge their logs.
    for number in range(30):
        shop.skein("put", f"stock/{number % 10}", f"item {number}, " * 800)
    call_etcd(shop, "lease/grant", ID=LEASE, TTL=LEASE_SECONDS)
    key, value = (base64.b64encode(it).decode() for it in (b"stock/leased", b"\x00\xff"))
    call_etcd(shop, "kv/put", key=key, value=value, lease=LEASE)
    return revision


def record(box: Sandbox) -> None:
    archive = HERE / box.skein("--version").split()[1].rpartition(".")[0] / "mesh.tar.xz"
    check(not archive.exists(), f"{archive} exists, and must not change")
    shop = Shop(box, "--wal-segment-size=16KiB")
    shop.found("--trust-domain=shop.example")
    revision = fill(shop)
    check_traffic(shop)
    shop.laptop.write("token", shop.skein("token", "create", "--role=viewer", "--ttl=365d"))
    shop.laptop.write("passphrase", "the backup's passphrase\n")
    shop.skein("snapshot", "save", "backup.skein", "--with-keys", "--passphrase-file=passphrase")
    shop.skein("put", "last", "only in the logs of the killed servers")
    recorded = {"time": int(time.time()), "revision": revision, "metrics": sorted(metrics(shop))}
    recorded |= {"store": read(shop.laptop, STORE), "mesh": read(shop.laptop, MESH)}
    box.write("recorded.json", json.dumps(recorded, indent=1))
    shop.mesh.servers[0].stop()
    for node in shop.mesh.nodes:
        node.kill()

    files = ["recorded.json", *(f"{node.name}/skein-data" for node in shop.mesh.nodes)]
    files += [f"laptop/{it}" for it in (".config", "ca.pem", "root.pem", "token", "passphrase", "backup.skein")]
    leaks = box.attempt("grep", "-rlF", "-e", box.home, "-e", HERE, *files).stdout
    check(not leaks, f"these files hold a local path: {leaks}")
    archive.parent.mkdir(exist_ok=True)
    box.run("tar", "--create", "--xz", "--sort=name", "--numeric-owner", "--file", archive, *files)
    passed(f"recorded {archive}")


def set_clock(box: Sandbox, hosts: list[Host], now: int) -> None:
    # libfaketime names its shared memory after process ids, which other PID namespaces use too.
    box.run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    library = box.run("faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD").strip()
    offset = f"{now - int(time.time()):+}"
    for host in hosts:
        host.environment |= {"LD_PRELOAD": library, "FAKETIME": offset, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        check(0 <= int(host.run("date", "+%s")) - now < 3600, f"the clock of {host.name} was not set")


def check_store(host: Host, recorded: Any) -> None:
    check_same(host.name, without_migration(read(host, STORE)), recorded["store"])
    past = host.skein("get", "stock/gone", f"--rev={recorded['revision']}", CLERK)
    check_equal("a past value, read with a password", past.strip(), "sold")
    check("permission denied" in host.attempt("skein", "get", "last", CLERK).stderr, "the role does not limit its user")


def check_mesh(shop: Shop, recorded: Any, migration: Migration) -> None:
    mesh, agent = shop.mesh, shop.mesh.agents[0]
    agent.start("node")
    eventually("the agent serves before any server runs", lambda: visit(shop, agent, "/edition") == "second")
    migration.check_listeners([agent], "without a server")
    download = migration.start_download(agent)
    for server in mesh.servers:
        server.start("node")
    mesh.wait_until_ready().wait_until_synced()
    until("the login works", lambda: shop.skein("get", "last"))
    migration.wait_for_commit(shop.laptop)
    check_same("the mesh", read(shop.laptop, MESH), recorded["mesh"])
    check_store(shop.laptop, recorded)
    for server in mesh.servers:
        rows = shop.laptop.json("get", "stock/", "--prefix", f"--endpoints={server.address('client')}")["rows"]
        check_same(server.name, rows, recorded["store"]["get stock/ --prefix"])
        # A server that cannot read its files would get the data from the others.
        is_repaired = any(server.data_dir.glob("damaged-*")) or "recovered from corruption" in server.process.log()
        check(not is_repaired, f"{server.name} discarded some of its files")
    passed("the login reads the same keys, history, users, config and identities")
    check_traffic(shop)
    removed = (HERE / "removed.txt").read_text().split()
    expected = {it for it in recorded["metrics"] if it.split()[0] not in removed}
    until("the metrics are back", lambda: not check_equal("missing", expected - metrics(shop), set()))
    passed(f"the nodes export the same {len(expected)} metrics")
    migration.check_listeners(mesh.nodes, "after the upgrade")
    confirm(download.result() == (200, "." * DOWNLOAD_SECONDS), "a slow download completes")


def check_changes(shop: Shop) -> None:
    check_equal("the lease", int(call_etcd(shop, "lease/timetolive", ID=LEASE)["grantedTTL"]), LEASE_SECONDS)
    call_etcd(shop, "lease/revoke", ID=LEASE)
    confirm(shop.laptop.attempt("skein", "get", "stock/leased").returncode == 4, "the lease still owns its key")
    shop.skein("config", "rollback", "--yes", "--wait=60s")
    confirm(all(visit(shop, it, "/edition") == "first" for it in shop.mesh.nodes), "a recorded version is restored")


def check_token(shop: Shop) -> None:
    """Leaves the laptop logged in as a viewer."""
    viewer = shop.laptop.json("login", "--token-file=token", "--context=viewer", "--name=viewer")
    confirm(viewer["role"] == "viewer", "a recorded token is accepted")


def check_backup(shop: Shop, node: Node, recorded: Any) -> None:
    for original in shop.mesh.nodes:
        original.host.kill_all()
    backup, passphrase = shop.laptop.home / "backup.skein", shop.laptop.home / "passphrase"
    flags = ("--take-over", "--passphrase-file", passphrase, "--data-dir", node.data_dir)
    node.skein("snapshot", "restore", backup, *flags)
    node.start("node").wait_until_ready()
    until("the restored store is open", lambda: node.skein("get", "stock/0"))
    check_store(node.host, recorded)
    eventually("the backup restores the store and the Secret", lambda: visit(shop, node, "/edition") == "second")


def reopen(box: Sandbox, archive: Path) -> None:
    box.run("tar", "--extract", "--file", archive)
    recorded = json.loads((box.home / "recorded.json").read_text())
    shop = Shop(box)
    spare = Node(Machine(shop.bridge, 4), "--workers=1")
    set_clock(box, [shop.laptop, spare.host, *(it.host for it in shop.mesh.nodes)], recorded["time"] + AGE_SECONDS)
    migration = Migration(shop, archive.parent.name)
    check_mesh(shop, recorded, migration)
    check_changes(shop)
    migration.check_listeners(shop.mesh.nodes, "after a rollback")
    migration.check_new_files()
    if archive.parent.name == TEAMS_RELEASE:
        teams_guide.follow(shop)
    check_token(shop)
    check_backup(shop, spare, recorded)
    migration.wait_for_commit(spare.host)
    migration.check_listeners([spare], "after a restore")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", action="store_true", help="write the archive of the binary under test")
    parser.add_argument("--all", action="store_true", help="also open the releases in between")
    parser.add_argument("archive", nargs="?", type=Path, help="only this one")
    options = parser.parse_args()
    if not options.record and not options.archive:
        archives = sorted(HERE.glob("*/mesh.tar.xz"))
        check(archives, "no mesh is recorded")
        if not options.all:
            archives[1:-1] = [it for it in archives[1:-1] if it.parent.name == TEAMS_RELEASE]
        # Each needs namespaces of its own.
        sys.exit(any([subprocess.call([sys.executable, __file__, it]) for it in archives]))
    with sandbox(isolated=True) as box:
        if options.record:
            record(box)
        else:
            reopen(box, options.archive.resolve())


if __name__ == "__main__":
    main()
