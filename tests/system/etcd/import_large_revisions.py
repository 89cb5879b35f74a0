#!/usr/bin/env python3
# tier: long
# area: store imports
# summary: `skein import etcd` keeps the history through a very large delete and a silent watch
# needs: ip unshare etcd etcdctl
# takes: 1m
"""Imports a real etcd whose recent history has one delete of 150,000 keys.

A proxy in front of etcd holds back the watch, and nothing else, until the command reports that it is waiting.
"""

import base64
import json

from etcd_server import start_etcd
from harness.addresses import loopback_block
from harness.checks import TIMEOUT_SECONDS, check_equal, confirm, until
from harness.client import request
from harness.meshes import Mesh, loopback_nodes
from harness.sandbox import sandbox

ETCD = f"{loopback_block()}.9"
KEYS, BATCH = 150_000, 5_000
PROXY = """
{{ kind: Listener, name: etcd, bind: ":12379", protocol: http }}
---
{{ kind: Cluster, name: etcd, endpoints: ["{etcd}:2379"], http: h2 }}
---
kind: VirtualHost
name: etcd
domains: ["*"]
routes: [{{ match: {{ path_prefix: /etcdserverpb.Watch/ }}, {watch} }}, {{ to: etcd }}]
"""


def put_keys(first: int) -> None:
    keys = (base64.b64encode(b"k/%06d" % number).decode() for number in range(first, first + BATCH))
    body = json.dumps({"success": [{"request_put": {"key": key}} for key in keys]})
    check_equal("the transaction's status", request(f"http://{ETCD}:2379/v3/kv/txn", "POST", body).status, 200)


def main() -> None:
    with sandbox(isolated=True) as box:
        print(box.run("etcd", "--version").splitlines()[0])
        start_etcd(box, "http", ETCD, f"--max-txn-ops={BATCH}")
        etcdctl = ["etcdctl", f"--endpoints={ETCD}:2379", "--command-timeout=60s"]
        until("etcd serves", lambda: box.run(*etcdctl, "put", "kept", "1"))
        for first in range(0, KEYS, BATCH):
            put_keys(first)
        # etcd 3.4 reports a timeout, and applies the delete anyway. A repetition creates no revision.
        delete = [*etcdctl, "del", "--prefix", "k/", "-w", "json"]
        deleted = until("the keys are deleted", lambda: box.run(*delete), 3 * TIMEOUT_SECONDS)
        deleted_at = json.loads(deleted)["header"]["revision"]

        target, proxy = (Mesh([node]).bootstrap().leader() for node in loopback_nodes(box, 2))
        proxy.apply(PROXY.format(etcd=ETCD, watch="respond: { status: 503 }"), "--wait")
        flags = [f"--from={proxy.ip}:12379", "--timeout=60s", *target.connection_flags()]
        command = box.start("import", "skein", "import", "etcd", *flags)
        command.wait_for("still waiting for etcd")
        proxy.apply(PROXY.format(etcd=ETCD, watch="to: etcd"))
        check_equal("the exit code", command.wait(3 * TIMEOUT_SECONDS), 0)
        confirm("starting again" not in command.log(), "silence is not taken for compaction")

        for revision, count in [(deleted_at - 1, KEYS), (deleted_at, 0)]:
            query = ["get", "--prefix", "k/", "--limit=1", f"--rev={revision}", "-w", "json"]
            found = json.loads(box.run("etcdctl", *target.connection_flags(), *query)).get("count", 0)
            confirm(found == count, f"the copy has {count} keys at revision {revision}")


if __name__ == "__main__":
    main()
