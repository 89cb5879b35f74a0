#!/usr/bin/env python3
# tier: long
# area: proxy tls imports
# summary: A site imported from nginx, in Chromium over HTTP/3 with a wildcard certificate and a login, as nodes die
# needs: root ip unshare nsenter openssl pebble named node chromium chromedriver python:yaml
# needs: certutil=apt:libnss3-tools node:oidc-provider=npm:oidc-provider@9
# takes: 1m
"""Follows docs/migrate/nginx.md on three machines. The check moves the public address, as keepalived would."""

import itertools
import secrets
import shutil
from pathlib import Path

import yaml
from gateway.oidc_login.provider import start_provider, submit_login
from harness.acme import TSIG_KEY, Pebble, start_bind
from harness.browser import Browser
from harness.checks import Fatal, check_equal, confirm, eventually, passed, until
from harness.client import request
from harness.machines import Bridge, Machine
from harness.manual import code_blocks
from harness.meshes import Mesh
from harness.nodes import Node
from harness.paths import ROOT
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream

LAPTOP, PUBLIC = "10.88.0.254", "10.88.0.100"
HOST, ISSUER = "app.example.com", f"http://{LAPTOP}:9400"
WWW = Path(__file__).resolve().with_name("www")
PROTOCOLS = """return ['navigation', 'resource'].flatMap((it) => performance.getEntriesByType(it))
    .map((it) => it.nextHopProtocol)"""


class Api(Handler):
    def do_POST(self) -> None:
        self.respond(200, f"{self.read_body()} {self.path} for {self.headers['x-user']} via {self.client_address[0]}.")


def follow_guide(box: Sandbox, ca: Pebble) -> None:
    original = (ROOT / "config-examples/whole-site/nginx.conf").read_text()
    box.write("nginx.conf", original.replace("/srv/www", str(WWW)).replace("10.0.0.20", LAPTOP))
    blocks = code_blocks("migrate/nginx.md", {"https://id.example.com": ISSUER})
    start = blocks.index("skein import nginx nginx.conf > site.yaml\n")
    convert, store_secrets, fields, apply = blocks[start : start + 4]
    box.run("sh", "-ec", convert + store_secrets, env={"SKEIN_TIMEOUT": "60s"})
    resources = list(yaml.safe_load_all((box.home / "site.yaml").read_text()))
    (listener,) = (it for it in resources if it.get("name") == "https-443")
    listener.update(yaml.safe_load(fields))
    listener["tls"]["acme"].update(ca.settings)
    box.write("site.yaml", yaml.safe_dump_all(resources))
    print(box.run("sh", "-ec", apply, env={"SKEIN_TIMEOUT": "60s"}), end="")


def check_certificate(box: Sandbox, mesh: Mesh, ca: Pebble) -> None:
    def statuses() -> set[int]:
        host = f"{secrets.token_hex(4)}.example.com"
        urls = [f"https://{it.ip}{path}" for it in mesh.nodes for path in ("/", "/assets/app.js", "/api/orders")]
        return {request(it, host=host, tls=ca.trust).status for it in urls}

    check_equal("the statuses without a login", eventually("all nodes have a wildcard certificate", statuses), {401})
    check_equal(f"the CA's orders for {box.skein('cert', 'list')}", ca.count_orders(), 1)


def trust_in_browser(box: Sandbox, ca: Pebble) -> None:
    (database := box.home / ".pki/nssdb").mkdir(parents=True)
    box.run("certutil", "-d", database, "-N", "--empty-password")
    box.run("certutil", "-d", database, "-A", "-n", "pebble", "-t", "C,,", "-i", box.write("root.pem", ca.root))


def start_browser(box: Sandbox) -> Browser:
    # This flag lets the host use QUIC with a private CA. It names an unused port, so port 443 depends on Alt-Svc.
    browser = Browser(box, None, quic=(f"--origin-to-force-quic-on={HOST}:1",))
    browser.devtools("Network.setCacheDisabled", cacheDisabled=True)
    return browser


def replace_browser(box: Sandbox, old: Browser) -> Browser:
    """Keeps only the site's cookies. After it has lost a QUIC connection, Chromium stays on TCP for minutes."""
    cookies = old.devtools("Network.getCookies", urls=[f"https://{HOST}"])["cookies"]
    request(old.url, "DELETE")
    shutil.rmtree(box.home / "chromium", ignore_errors=True)
    browser = start_browser(box)
    browser.devtools("Network.setCookies", cookies=cookies)
    return browser


def move_address(box: Sandbox, mesh: Mesh, holder: Node) -> None:
    for node in mesh.nodes:
        node.host.ip(f"address flush dev eth0 to {PUBLIC}")
    holder.host.ip(f"address add {PUBLIC}/32 dev eth0")
    box.ip(f"neighbour flush to {PUBLIC}")


def load_page(browser: Browser, node: Node) -> list[str]:
    """Returns the protocols of the page, its script and its API call."""
    browser.open(f"https://{HOST}/orders/7")
    (text,) = until("the page has called the API", lambda: browser.texts("main") != [""] and browser.texts("body"))
    if text.strip() != f"open /orders/7 for ann via {node.ip}.":
        raise Fatal(f"the page shows {text}")
    return browser.script(PROTOCOLS)


def check_http3(browser: Browser, node: Node) -> None:
    eventually(f"{node.name} serves the signed-in user over HTTP/3", lambda: load_page(browser, node) == ["h3"] * 3)


def main() -> None:
    with sandbox(isolated=True) as box:
        bridge, client_secret = Bridge(box), secrets.token_hex(16)
        box.replace_file("/etc/resolv.conf", f"nameserver {LAPTOP}\n")
        box.write("tsig-secret.txt", f"{TSIG_KEY}\n")
        box.write("client-secret.txt", f"{client_secret}\n")
        start_bind(box, LAPTOP, f"* A {PUBLIC}\n")
        start_provider(box, ISSUER, f"https://{HOST}", client_secret)
        Upstream(ip=LAPTOP, port=9000, handler=Api)
        ca = Pebble(box, resolver=LAPTOP, ip=LAPTOP)
        mesh = Mesh([Node(Machine(bridge, it), "--workers=2", f"--files-root={WWW}") for it in (1, 2, 3)]).init()
        box.skein("login", mesh.server().token("admin"), "--name=admin", "--timeout=60s")
        follow_guide(box, ca)
        check_certificate(box, mesh, ca)

        trust_in_browser(box, ca)
        browser, leader = start_browser(box), mesh.leader()
        move_address(box, mesh, leader)
        browser.open(f"http://{HOST}/orders/1")
        submit_login(browser, "ann")
        browser.expect("main", "/orders/1 for ann")
        check_http3(browser, leader)
        visits = request(f"{ISSUER}/state").json()["visits"]
        # The second failure also costs the store its quorum.
        for killed, survivor in itertools.pairwise([leader, *(it for it in mesh.nodes if it is not leader)]):
            killed.kill()
            move_address(box, mesh, survivor)
            protocols = load_page(browser, survivor)
            passed(f"the user stays signed in when {killed.name} is killed, over {protocols[0]}")
            browser = replace_browser(box, browser)
            check_http3(browser, survivor)
        confirm(request(f"{ISSUER}/state").json()["visits"] == visits > 0, "the user never returned to the provider")


if __name__ == "__main__":
    main()
