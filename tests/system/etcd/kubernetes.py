#!/usr/bin/env python3
# tier: long
# area: store
# summary: Kubernetes' API server on a mesh made by init, through a CA rotation and a leader failure
# needs: ip unshare kube-apiserver openssl etcdctl
# takes: 1m
"""Follows docs/store/kubernetes.md with three servers, rotates their CA, and kills their leader.

Passes if the API server keeps every ConfigMap that it acknowledged, one watch delivers each of them exactly once, and
it is ready afterwards.
"""

from api_server import ApiServer
from harness.checks import confirm, eventually
from harness.hosts import Host
from harness.manual import code_blocks
from harness.meshes import Mesh, loopback_nodes
from harness.sandbox import sandbox


def check_other_clients(host: Host, mesh: Mesh) -> None:
    host.skein("user", "add", "shop", "--new-password-file", host.write("shop.password", "secret"))
    host.skein("user", "grant-role", "shop", "root")
    etcdctl = ["etcdctl", f"--endpoints=https://{mesh.leader().address('client')}", "--cacert=ca.pem"]
    etcdctl += ["--dial-timeout=30s", "--command-timeout=30s", "get", "/registry/configmaps/default/test-0"]
    confirm(host.run(*etcdctl, "--user=shop:secret"), "a user with a password needs no certificate")
    confirm("requires credentials" in host.attempt(*etcdctl).stderr, "a client with neither is refused")


def main() -> None:
    with sandbox(isolated=True) as box:
        mesh = Mesh(loopback_nodes(box, 3, "--config=node.yaml"))
        examples = {f"m{n}:2379": it for n, it in enumerate(mesh.addresses("client"), 1)} | {"/etc/skein": box.home}
        blocks = code_blocks("store/kubernetes.md", examples)
        certificates, node_config, user, limit_viewers, no_history, flags = blocks
        box.run("sh", "-ec", certificates)
        box.write("node.yaml", node_config)
        box.skein("login", mesh.init().server().token("admin"))
        box.run("sh", "-ec", user + limit_viewers + no_history)

        api = ApiServer(box, *flags.split(), "--etcd-compaction-interval=15s")
        api.start_clients("watch=true")
        api.wait_for_writes()
        check_other_clients(box, mesh)
        box.skein("ca", "rotate", "--now", "--wait", "--timeout=60s")
        leader = mesh.leader()
        leader.kill()
        api.wait_for_writes()
        leader.start().wait_until_ready()
        # After this, the API server has no connection left from before the rotation.
        for server in mesh.servers:
            if server is not leader:
                mesh.wait_until_synced()
                server.restart()
        api.wait_for_writes()
        eventually("the API server compacts", lambda: "compacted" in box.attempt("skein", "get", "a", "--rev=1").stderr)
        api.finish()
        confirm("KeyPolicy" not in box.skein("config", "list"), "no policy keeps the API server's earlier values")


if __name__ == "__main__":
    main()
