#!/usr/bin/env python3
# tier: long
# summary: Kubernetes' API server on three nodes, through a leader failure
# needs: kube-apiserver openssl
"""Runs Kubernetes' API server on a store of three Skein nodes, and kills the store's leader.

Passes if the API server keeps every ConfigMap that it acknowledged, one watch delivers each of them exactly once, and
it is ready afterwards.
"""

from api_server import ApiServer
from harness.meshes import Mesh, loopback_nodes
from harness.sandbox import sandbox


def main() -> None:
    with sandbox() as box:
        mesh = Mesh(loopback_nodes(box, 3, "--watch-progress-notify-interval=1s")).bootstrap()
        api = ApiServer(box, mesh.addresses("client"), "--etcd-compaction-interval=5s")
        api.start_clients("watch=true")
        api.wait_for_writes()
        leader = mesh.leader()
        leader.kill()
        api.wait_for_writes()
        leader.start()
        api.wait_for_writes()
        api.finish()


if __name__ == "__main__":
    main()
