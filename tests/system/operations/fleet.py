"""Shows that every node of a mesh works: it is listed at its address, and serves a new config."""

import secrets

from harness.checks import check_equal, passed, until
from harness.client import request
from harness.meshes import Mesh

CONFIG = """
kind: Listener
name: edge
bind: ":8080"
protocol: http
---
kind: VirtualHost
name: page
domains: ["*"]
routes: [{ respond: { status: 200, body: "TEXT" } }]
"""


def page(ip: str) -> str:
    response = request(f"http://{ip}:8080/", seconds=30)
    check_equal(f"the status on {ip}", response.status, 200)
    return response.text


def confirm_working(mesh: Mesh, goal: str) -> None:
    nodes, text = mesh.wait_until_ready().nodes, secrets.token_hex()

    def is_healthy() -> bool:
        status = mesh.server().json("status")
        listed = [(it["name"], it["addresses"]["gossip"]) for it in status["nodes"] if it["state"] == "SYNCED"]
        check_equal("the synced nodes", sorted(listed), sorted((it.name, it.address("gossip")) for it in nodes))
        check_equal("the voters", status["voters"], len(mesh.servers))
        check_equal("the failure tolerance", status["failure_tolerance"], (len(mesh.servers) - 1) // 2)
        return True

    until(f"{goal}: the config changes", lambda: mesh.server().apply(CONFIG.replace("TEXT", text)))
    for node in nodes:
        until(f"{goal}: {node.name} serves the new config", lambda node=node: page(node.ip) == text)
    until(goal, is_healthy)
    passed(goal)
