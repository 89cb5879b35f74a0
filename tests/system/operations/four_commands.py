#!/usr/bin/env python3
# tier: long
# area: tls operations
# summary: init, join and login on five machines, with HTTPS through a server failure and a CA rotation
# needs: root ip unshare nsenter curl script
"""Sets up a mesh with one command per machine, and serves HTTPS through a failure and a CA rotation.

Three servers, an agent and a laptop each get a network namespace, a host name and an empty home directory. Fails if a
request through a surviving node fails, or if a client without credentials gets more than the health checks.
"""

import functools
import os
import re
import socket
import ssl
import subprocess

from harness.addresses import is_refused
from harness.checks import check, check_equal, eventually, passed
from harness.client import request
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import sandbox
from harness.traffic import Traffic
from harness.upstreams import Upstream

GATEWAY = "10.88.0.254"
DOMAIN = "shop.internal"
BODY = "hello\n"

CONFIG = f"""
kind: Listener
name: https
bind: ":443"
protocol: http
tls: internal
---
kind: VirtualHost
name: shop
domains: [{DOMAIN}]
routes: [{{ to: shop }}]
---
kind: Cluster
name: shop
endpoints: ["{GATEWAY}:8000"]
"""

HEALTH_CHECKS = {2379: ["/health", "/livez", "/readyz", "/version"], 9901: ["/ready"]}
PAGES = {2379: ["/metrics"], 9901: ["/", "/metrics", "/status", "/config_dump"]}
GATEWAY_CALLS = ["/v3/kv/range", "/v3/kv/put", "/v3/cluster/member/list", "/v3/maintenance/status"]
GRPC_CALLS = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Snapshot",
    "/skein.v1.Mesh/Status",
]


def states(laptop: Machine) -> list[str]:
    return sorted(node["state"] for node in laptop.json("status")["nodes"])


def identity_certificates(nodes: list[Node]) -> set[str]:
    return {(node.data_dir / "credentials/cert.pem").read_text() for node in nodes}


def fetch(node: Node, context: ssl.SSLContext) -> bool:
    response = request(f"https://{node.ip}/", host=DOMAIN, tls=context, seconds=10)
    check_equal("the response", (response.status, response.text), (200, BODY))
    return True


def anonymous(url: str, *options: str, body: bytes | None = None) -> tuple[int, str]:
    """The status and the whole response that a client without credentials gets; status 0 if there is none."""
    command = ["curl", "--disable", "--silent", "--include", "--insecure", "--noproxy", "*", "--max-time", "10"]
    command += [*options, url] + (["--data-binary", "@-"] if body is not None else [])
    text = subprocess.run(command, input=body, capture_output=True).stdout.decode(errors="replace")
    return (int(text.split()[1]) if text.startswith("HTTP/") else 0), text


def check_locked_out(node: Node, is_server: bool) -> None:
    for port in (2379, 9901) if is_server else (9901,):
        for path in HEALTH_CHECKS[port]:
            status, text = anonymous(f"https://{node.ip}:{port}{path}")
            check(status == 200, f"{node.name}:{port}{path} is not open: {text}")
        for path in PAGES[port]:
            status, text = anonymous(f"https://{node.ip}:{port}{path}")
            check(status in (401, 403), f"{node.name}:{port}{path} responded: {text}")
            status, text = anonymous(f"http://{node.ip}:{port}{path}")
            check(status in (0, 400, 401, 403), f"{node.name}:{port}{path} responded in plaintext: {text}")
    if is_server:
        for path in GATEWAY_CALLS:
            status, text = anonymous(f"https://{node.ip}:2379{path}", body=b'{"key": "AA=="}')
            check(status in (400, 401, 403) and "header" not in text, f"{node.name}:2379{path} responded: {text}")
        grpc = ("--http2", "--header", "content-type: application/grpc")
        for path in GRPC_CALLS:
            _, text = anonymous(f"https://{node.ip}:2379{path}", *grpc, body=bytes(5))
            # PermissionDenied or Unauthenticated.
            check(re.search(r"grpc-status: (7|16)\b", text) is not None, f"{node.name}:2379{path} responded: {text}")
        for scheme in ("https", "http"):
            _, text = anonymous(f"{scheme}://{node.ip}:2380/", "--http2-prior-knowledge")
            check(not text, f"the peer port of {node.name} responded: {text}")
    else:
        for port in (2379, 2380):
            check(is_refused(node.ip, port), f"the agent listens on port {port}")
    with socket.socket(type=socket.SOCK_DGRAM) as gossip:
        # A sealed datagram under an unknown key gets a reject, which only echoes its nonce.
        nonce = os.urandom(24)
        gossip.settimeout(10)
        gossip.sendto(b"\x01\x01" + os.urandom(4) + nonce + os.urandom(64), (node.ip, 7946))
        check(gossip.recv(2048) == b"\x01\x02" + nonce, f"the gossip port of {node.name} sent more than a reject")
    passed(f"{node.name} gives a client without credentials only the health checks")


def check_own_mesh_beside_login(laptop: Machine) -> None:
    """A write that may be meant for an experiment must not reach the mesh of the login."""
    put = ("script", "--quiet", "--return", "-c", "skein put experiment 1", "/dev/null")
    experiment = Node(laptop).start("init").wait_until_ready()
    eventually("the laptop runs a mesh of its own", lambda: laptop.json("status", "--data-dir=skein-data"))
    refused = laptop.attempt(*put)
    check(refused.returncode == 2 and "--context default" in refused.stdout, f"put printed {refused.stdout}")
    check_equal("the exit code of a script's get", laptop.attempt("skein", "get", "experiment").returncode, 4)
    experiment.stop()
    laptop.run(*put)
    check_equal("the key", laptop.skein("get", "experiment"), "1\n")
    passed("on a terminal, a command uses the login only while no other mesh runs in its directory")


def run(bridge: Bridge) -> None:
    Upstream(BODY, GATEWAY, 8000)
    nodes, laptop = [Node(Machine(bridge, number)) for number in (1, 2, 3, 9)], Machine(bridge, 100, "laptop")
    mesh = Mesh(nodes[:3], nodes[3:]).init()
    laptop.skein("login", mesh.server().token("admin"))
    eventually("the laptop sees four nodes", lambda: states(laptop) == ["SYNCED"] * 4)
    check_own_mesh_beside_login(laptop)

    laptop.write("shop.yaml", CONFIG)
    laptop.skein("apply", "-f", "shop.yaml")
    eventually("the internal root exists", lambda: laptop.skein("cert", "root"))
    context = ssl.create_default_context(cadata=laptop.skein("cert", "root"))
    eventually("every node serves HTTPS", lambda: all(fetch(node, context) for node in nodes))
    for node in nodes:
        check_locked_out(node, is_server=node in mesh.servers)

    leader = mesh.leader()
    survivors = [node for node in nodes if node is not leader]
    traffic = [Traffic(f"requests through {it.name}", functools.partial(fetch, it, context)) for it in survivors]
    certificates = identity_certificates(survivors)
    [old_root] = laptop.json("ca", "status")["roots"]
    leader.kill()
    eventually("another server leads", lambda: laptop.json("status")["leader"] not in (leader.name, None, ""))
    laptop.skein("ca", "rotate", "--now", "--wait")
    [new_root] = laptop.json("ca", "status")["roots"]
    check(new_root["fingerprint"] != old_root["fingerprint"], "the root did not change")
    eventually("certificates are renewed", lambda: not certificates & identity_certificates(survivors))

    laptop.write("shop.yaml", CONFIG.replace(f"[{DOMAIN}]", f"[{DOMAIN}, www.{DOMAIN}]"))
    laptop.skein("apply", "-f", "shop.yaml")
    eventually("new config reaches the survivors", lambda: states(laptop) == ["DOWN", "SYNCED", "SYNCED", "SYNCED"])
    for requests in traffic:
        requests.finish()

    leader.start("init")
    eventually(f"{leader.name} returns under the new root", lambda: states(laptop) == ["SYNCED"] * 4)


def main() -> None:
    with sandbox(isolated=True) as box:
        run(Bridge(box))


if __name__ == "__main__":
    main()
