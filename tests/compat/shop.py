"""The mesh that the compatibility checks use: three servers and an agent with the built-in CA, and a laptop."""

import sys
from pathlib import Path

from harness.certificates import make_certificate
from harness.checks import check_equal
from harness.client import request
from harness.hosts import Process
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox
from harness.upstreams import Upstream

HERE = Path(__file__).resolve().parent
SITE = "shop.example"
API_PORT, WEB_PORT, PAGES_PORT = 8000, 8001, 8002
CONFIG = """
{kind: Listener, name: own, bind: ":443", protocol: http, tls: {certificates: [site]}}
---
{kind: Listener, name: managed, bind: ":8443", protocol: http, tls: internal}
---
{kind: Cluster, name: pages, endpoints: ["PAGES"], probe: {tcp: true}}
---
{kind: Service, name: web}
---
{kind: Service, name: api}
---
{kind: Authorization, name: api, service: api, allow: [{from: [web, edge], path_prefix: /api}]}
---
kind: VirtualHost
name: shop
domains: [shop.example]
routes:
  - {match: {path: /edition}, respond: {status: 200, body: "EDITION"}}
  - {match: {path_prefix: /api}, to: {service: api}}
  - {to: pages}
"""


class Shop:
    """Nothing runs at first. `program` is the binary of the nodes, the laptop and `skein run`."""

    def __init__(self, box: Sandbox, *flags: str, program: str = "skein", supervised: bool = False) -> None:
        # The default of 5 s can expire on a busy machine.
        box.environment["SKEIN_TIMEOUT"] = "30s"
        self.program, self.bridge = program, Bridge(box)
        machines = [Machine(self.bridge, number) for number in (1, 2, 3, 9)]
        nodes = [Node(it, "--workers=1", *flags, program=program, supervised=supervised) for it in machines]
        self.mesh = Mesh(nodes[:3], nodes[3:])
        self.laptop = Machine(self.bridge, 20, "laptop")
        self.pages = Upstream("pages", self.bridge.gateway, PAGES_PORT)

    def found(self, *init_flags: str) -> None:
        self.mesh.init(*init_flags)
        self.skein("login", self.mesh.server().token("admin"), "--name=operator")
        make_certificate(self.laptop, "ca", days=3650)
        make_certificate(self.laptop, "site", f"DNS:{SITE}", ca="ca", days=3650)
        self.skein("secret", "create", "site", "--cert-file=site.pem", "--key-file=site.key")
        self.publish("first")

    def skein(self, *arguments: object, stdin: str = "") -> str:
        """Runs a command with the laptop's login."""
        return self.laptop.run(self.program, *arguments, stdin=stdin)

    def publish(self, edition: str) -> None:
        """Changes the response to /edition, and waits until all nodes have applied that."""
        config = CONFIG.replace("PAGES", self.pages.address).replace("EDITION", edition)
        self.skein("apply", "-f", "-", "--wait=60s", f"--message=Publish {edition}", stdin=config)

    def start_api(self, node: Node) -> Process:
        app = [sys.executable, HERE / "app.py", "api", "127.0.0.1", API_PORT]
        return node.host.start("api", self.program, "run", "api", f"--port={API_PORT}", "--", *app)

    def start_web(self, node: Node) -> Process:
        app = [sys.executable, HERE / "app.py", "web", node.ip, WEB_PORT]
        return node.host.start("web", self.program, "run", "web", "--", *app)


def web_calls_api(node: Node) -> bool:
    response = request(f"http://{node.ip}:{WEB_PORT}/api")
    check_equal(f"a call from {node.name}", (response.status, response.text), (200, "web"))
    return True


def check_policy(node: Node) -> None:
    check_equal(f"a forbidden call from {node.name}", request(f"http://{node.ip}:{WEB_PORT}/private").status, 403)
