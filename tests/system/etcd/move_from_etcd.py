#!/usr/bin/env python3
# tier: ci
# area: store imports
# summary: The commands of the etcd migration guide, against a real etcd
# needs: ip unshare etcd etcdctl openssl
"""Runs the commands of docs/migrate/etcd.md against a real etcd.

The etcd has TLS, users and leases. The import is killed, aborted, overtaken by a compaction and cut over, and a
snapshot file is imported into a second mesh.
"""

import json
import shutil
from typing import Any

from etcd_server import start_etcd
from harness.addresses import loopback_block
from harness.certificates import make_certificate
from harness.checks import TIMEOUT_SECONDS, check, confirm, passed, until
from harness.hosts import Host, Process
from harness.nodes import DEFAULT_PORTS, LoopbackNode
from harness.paths import ROOT
from harness.sandbox import sandbox

GUIDE = ROOT / "docs/migrate/etcd.md"
SUBNET = loopback_block()
ETCD, RESTORED, SKEIN, SECOND_SKEIN = (f"{SUBNET}.{host}" for host in range(1, 5))


class Shell:
    """Runs lines of bash, with both streams in one as in a terminal."""

    def __init__(self, host: Host) -> None:
        self.host = host

    def run(self, command: str, code: int = 0) -> str:
        done = self.host.attempt("bash", "-ec", f"exec 2>&1\n{command}")
        check(done.returncode == code, f"`{command}` exited with {done.returncode}, not {code}: {done.stdout}")
        return done.stdout

    def start(self, name: str, command: str) -> Process:
        return self.host.start(name, "bash", "-ec", f"exec >&2\n{command}")


def start_skein(host: Host, name: str, command: str, ip: str) -> None:
    """Starts a node, and points the following commands at it."""
    host.environment.pop("SKEIN_DATA_DIR", None)
    flags = ["--workers=1", "--watch-progress-notify-interval=1s", "--service-dns=off", f"--service-socket=@skein-{ip}"]
    node = LoopbackNode(host, name, ip, *flags, ports=DEFAULT_PORTS).start(command)
    host.environment |= {"SKEIN_ENDPOINTS": node.address("client"), "SKEIN_TIMEOUT": "20s"}
    if command == "init":
        host.environment["SKEIN_DATA_DIR"] = str(node.data_dir)
    until("Skein serves", lambda: host.skein("user", "list", "-o", "json"))


def guide_commands() -> list[str]:
    text = GUIDE.read_text().replace("127.0.0.1", RESTORED).replace("etcd1", ETCD)
    if not shutil.which("etcdutl"):
        text = text.replace("etcdutl", "etcdctl")
    return [block.removeprefix("sh\n") for block in text.split("```")[1::2]]


def dump(shell: Shell, etcdctl: str) -> list[dict[str, Any]]:
    """All keys outside /skein/, with their revisions, versions and leases."""
    ranges = ("/ /skein/", "/skein0 --from-key")
    return [kv for keys in ranges for kv in json.loads(shell.run(f"{etcdctl} get {keys} -w json")).get("kvs", [])]


def prepare_etcd(shell: Shell) -> str:
    """Starts an etcd with TLS and users, and returns the etcdctl command of its root."""
    make_certificate(shell.host, "etcd-ca")
    make_certificate(shell.host, "etcd", f"IP:{ETCD}", ca="etcd-ca")
    shell.run("echo secret > root.password; echo new-secret > shop.password")
    start_etcd(shell.host, "https", ETCD, "--cert-file=etcd.pem", "--key-file=etcd.key", "--bcrypt-cost=4")
    etcdctl = f"etcdctl --endpoints https://{ETCD}:2379 --cacert etcd-ca.pem"
    until("etcd serves", lambda: shell.run(f"{etcdctl} put /shop/stock 1"))
    for line in (
        "put /shop/stock 2", "put /shop/gone 1", "put other 1", "user add root:secret", "user grant-role root root",
        "user add shop:old", "role add shop", "role grant-permission shop readwrite /shop/ --prefix",
        "user grant-role shop shop", "auth enable",
    ):
        shell.run(f"{etcdctl} {line}")
    etcdctl += " --user root:secret"
    # etcd 3.4 accepts a permission for no keys, and later versions do not.
    shell.run(f"{etcdctl} role grant-permission shop read /z /a || true")
    return etcdctl


def follow_the_guide(shell: Shell) -> None:
    limit_viewers, follow, cut_over, set_passwords, set_root, abort, restore, import_snapshot = guide_commands()
    etcdctl = prepare_etcd(shell)
    start_skein(shell.host, "first", "init", SKEIN)

    def change(line: str) -> int:
        return int(json.loads(shell.run(f"{etcdctl} {line} -w json"))["header"]["revision"])

    def start_following() -> Process:
        follower = shell.start("follow", follow)
        follower.wait_for("caught up with etcd")
        return follower

    def leased_key(key: str, ttl: int) -> str:
        lease = shell.run(f"{etcdctl} lease grant {ttl}").split()[1]
        change(f"put {key} 1 --lease {lease}")
        return lease

    anonymous = f"skein import etcd --from https://{ETCD}:2379 --from-cacert etcd-ca.pem"
    confirm("--from-user" in shell.run(anonymous, code=1), "an import without etcd's root is refused")
    shell.run(limit_viewers)
    shell.run(rf"printf '\nput z 1\ndel z --from-key\n\n\n' | {etcdctl} txn")
    follower = start_following()
    confirm("starting again" in follower.log(), "a put and a delete of one key in one revision are skipped")
    shell.run(abort)
    follower.wait_for("aborted")
    confirm(shell.run("skein get / --prefix").count("/shop/") == 0, "an aborted import leaves no keys")

    start_following().kill()
    # etcd 3.4 serves a watch from this revision without the delete.
    compacted = change("del /shop/gone")
    shell.run(f"{etcdctl} compact {compacted} --physical")
    change("put /shop/stock 3")
    follower = start_following()
    confirm("starting again" in follower.log(), "a compaction at the next revision restarts the copy")
    lease = leased_key("/shop/session", 600)
    last = change("del other")
    shell.run(f"{etcdctl} snapshot save backup.db")
    snapshot = dump(shell, etcdctl)

    leased_key("/shop/expiring", 2)
    report = shell.run(cut_over)
    confirm(follower.wait(TIMEOUT_SECONDS) == 0, "--follow ends at the cut-over")
    confirm("new password" in report and "shop" in report, "the users without a password are listed")
    confirm("deleted KeyPolicy/all-keys" in report, "the new mesh's policy is deleted")
    confirm("viewer" not in report, "viewers no longer have access to the imported keys")
    confirm("/shop/stock" in shell.run(set_passwords), "an imported user reads its keys")
    confirm("skein user passwd root" in report and "/shop/stock" in shell.run(set_root), "root gets a password")
    skein_etcdctl = 'eval "$(skein env)"; etcdctl'
    until("the short lease has expired", lambda: dump(shell, skein_etcdctl) == dump(shell, etcdctl) == snapshot)
    confirm("TTL(600s)" in shell.run(f"{skein_etcdctl} lease timetolive {lease}"), "a lease keeps its id and TTL")
    shell.start("watch", f"{skein_etcdctl} watch other --rev {last}").wait_for("DELETE")
    shell.start("old-watch", f"{skein_etcdctl} watch /shop/gone --rev {compacted}").wait_for("compacted")
    passed("the keys are the same, and a watch gets its events or `compacted`")

    restored = shell.start("restored", restore)
    start_skein(shell.host, "second", "node", SECOND_SKEIN)
    restored.wait_for("ready to serve client requests")
    confirm("skein auth enable" in shell.run(import_snapshot), "a store without authentication gets a warning")
    confirm(dump(shell, f"etcdctl --endpoints {SECOND_SKEIN}:2379") == snapshot, "the snapshot's keys are the same")


def main() -> None:
    with sandbox(isolated=True) as box:
        follow_the_guide(Shell(box))


if __name__ == "__main__":
    main()
