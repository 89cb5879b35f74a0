"""Follows docs/operate/teams.md on a mesh that was upgraded from 0.4, from the first grant to taking it back."""

import sys

from harness.checks import check_equal, confirm, eventually
from harness.client import request
from harness.hosts import Host
from harness.manual import code_blocks
from shop import SITE, Shop

# The recorded mesh has a Listener on the guide's port.
PORT = 9443
HOST = """
kind: VirtualHost
name: web
domains: [team.example]
routes: [%s{respond: {status: 200, body: own}}]
"""
GRANTED = f"""
{{kind: Listener, name: web, bind: ":{PORT}", protocol: http}}
---
{{kind: Cluster, name: local, service: local}}
---
""" + HOST % "{match: {path: /pay}, to: pay/provider}, {match: {path: /local}, to: local, rewrite: {path: /}}, "


def follow(shop: Shop) -> None:
    node = shop.mesh.server()
    examples = {"10.0.0.1:2379": node.address("client"), "10.0.9.1:8080": shop.pages.address, "8443": PORT}
    blocks = code_blocks("operate/teams.md", examples)
    home = shop.laptop.home / "team"
    home.mkdir()
    team = Host("team", home, shop.laptop.environment | {"PASSWORD": "ann-password"})
    team.enter = shop.laptop.enter

    def block(text: str) -> str:
        return next(it for it in blocks if text in it)

    def administer(text: str) -> None:
        shop.laptop.run("bash", "-ec", f"cd team\n{block(text)}", env={"PASSWORD": "ann-password"})

    def apply(config: str, *flags: str) -> str:
        return shop.skein("apply", "-f", "-", "--wait=60s", *flags, stdin=config)

    def deploy(config: str) -> int:
        login = block("SKEIN_USER").splitlines()[0]
        command = f"{login}\nskein apply -f - --namespace shop --wait=60s"
        return team.attempt("bash", "-ec", command, stdin=config).returncode

    def statuses() -> list[int]:
        """Of the team's own route, the shared Cluster, the loopback port, and another namespace's host."""
        targets = [("team.example", "/"), ("team.example", "/pay"), ("team.example", "/local"), (SITE, "/edition")]
        return [request(f"http://{node.ip}:{PORT}{path}", host=host).status for host, path in targets]

    apply("{kind: RolloutPolicy, stages: [{count: 1}], bake: 1s, min_requests: 0}")
    administer("skein role add shop")
    apply(block("- name: shop"), "--merge")
    team.write("shop.yaml", HOST % "")
    team.run("bash", "-ec", block("SKEIN_USER"), seconds=120)
    confirm(deploy(GRANTED.replace("pay/provider", "local")) == 3, "the guide's Defaults leave the boundary on")

    apply(block("edge_namespaces"))
    apply(block("node_upstreams"), "--merge")
    node.host.start("private", sys.executable, "-m", "http.server", "--bind=127.0.0.1", 3000)
    shop.skein("put", "/skein/endpoints/shop/local/1", "127.0.0.1:3000")
    check_equal("the exit code with consent", deploy(GRANTED), 0)
    eventually("the team uses what it was granted", lambda: statuses() == [200, 200, 200, 404])

    withdrawn = block("edge_namespaces").replace("[shop]", "[]")
    apply(withdrawn)
    eventually("only the route to the withdrawn Cluster fails", lambda: statuses() == [200, 503, 200, 404])
    other_guide = code_blocks("traffic/buffering.md", {})
    defaults = next(it for it in other_guide if "kind: Defaults" in it)
    apply(defaults, "--accept-impact")
    eventually("without its entry, the team has less", lambda: statuses() == [200, 503, 503, 404])
    confirm("unchanged" in apply(defaults), "applying the same Defaults again changes nothing")
    for config in (defaults, withdrawn):
        shop.skein("config", "diff", "-f", "-", "--exit-code", stdin=config)
    confirm(deploy(f"{{kind: Listener, name: more, bind: ':{PORT + 1}', protocol: http}}") == 3, "it gets no port")
    administer("revoke-role")
    confirm(deploy(HOST % "") == 1, "the user can no longer write")
    apply(block("hold_timeout"))
