#!/usr/bin/env python3
# tier: long
# area: tls operations
# summary: All machines start at once from `skein provision`, and a server that lost its disk gets no traffic
# needs: root ip unshare nsenter
"""Each machine always runs the same command, as under cloud-init and systemd, even after it has lost its disk."""

import json
import shutil
import ssl

from fleet import confirm_working
from harness.checks import check, check_equal, confirm, eventually
from harness.client import request
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import sandbox


def new_nodes(bridge: Bridge, *numbers: int) -> list[Node]:
    return [Node(Machine(bridge, number), "--workers=1") for number in numbers]


def lose_disk(node: Node) -> None:
    """Leaves the machine disconnected. Its connections end first, or the others would hold its name for a minute."""
    node.kill()
    node.host.disconnect()
    shutil.rmtree(node.data_dir)


def check_provisioned(bridge: Bridge) -> None:
    laptop, mesh = bridge.box, Mesh(new_nodes(bridge, 1, 2, 3), new_nodes(bridge, 9))
    files = laptop.home / "provisioned"
    laptop.skein("provision", f"--server={','.join(it.ip for it in mesh.servers)}", f"--out={files}")
    for node in reversed(mesh.nodes):
        node.start("join", f"--token-file={files}/{'server' if node in mesh.servers else 'agent'}.token")
    confirm_working(mesh, "three servers and an agent start at once")
    laptop.skein("login", f"--token-file={files}/admin.token")
    laptop.skein("put", "order", "kept", "--timeout=60s")
    mesh_id = laptop.json("status")["mesh_id"]

    # The first server is the one that founded the mesh.
    first = mesh.servers[0]
    lose_disk(first)
    first.start().process.wait_for("waiting for the mesh")
    eventually("the others report that m1 is down", lambda: Mesh(mesh.servers[1:]).states()["m1"] == "DOWN")
    is_waiting = first.is_running() and not (first.data_dir / "credentials/cert.pem").exists()
    confirm(is_waiting, "with an empty disk and no path to the others, it waits")
    first.host.connect()
    confirm_working(mesh, "it then takes its name back")
    confirm(first.json("status")["mesh_id"] == mesh_id, "it is in the same mesh")
    eventually("it has the data", lambda: "kept" in first.skein("get", "order", "--local"))
    tls = ssl.create_default_context(cafile=files / "ca.pem")
    statuses = [request(f"https://{it}/version", tls=tls).status for it in mesh.addresses("client")]
    confirm(statuses == [200] * 3, "the provisioned ca.pem verifies every server")
    for node in mesh.nodes:
        node.host.power_off()


def check_second_init(bridge: Bridge) -> None:
    mesh = Mesh(new_nodes(bridge, 11, 12, 13)).init()
    confirm_working(mesh, "`init` founds another mesh")
    first = mesh.servers[0]
    lose_disk(first)
    first.host.connect()
    first.start().process.wait_for("an existing mesh is calling")
    check_equal("the exit code of `init` on an empty disk", first.process.wait(), 3)
    first.start("init", "--new-mesh")

    def doctor_gives_the_cause() -> bool:
        done = first.host.attempt("skein", "doctor", "-o", "json")
        check('"findings"' in done.stdout, done.stdout + done.stderr)
        problems = [it["message"] for it in json.loads(done.stdout)["findings"] if it["outcome"] == "failure"]
        check(any("another mesh" in it for it in problems), f"it reports {problems}")
        return True

    eventually("after `init --new-mesh`, doctor reports that another mesh calls", doctor_gives_the_cause)
    check_equal("the status of its /ready", first.admin("/ready").status, 503)
    confirm(all(it.is_ready() for it in mesh.servers[1:]), "only the other two servers are ready")


def main() -> None:
    with sandbox(isolated=True) as box:
        bridge = Bridge(box)
        check_provisioned(bridge)
        check_second_init(bridge)


if __name__ == "__main__":
    main()
