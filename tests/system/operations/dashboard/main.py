#!/usr/bin/env python3
# tier: ci
# area: operations
# summary: Every view of the built-in dashboard, in Chromium
# needs: ip unshare chromium chromedriver
# takes: 2m
"""Uses the dashboard of a real mesh in headless Chromium.

Three nodes carry traffic, revert a bad roll-out, get 2,000 clusters and lose a node, while the browser checks what each
page shows. A fourth, with the built-in CA, runs services. `dashboard-long` has the slow scenarios, and
`dashboard-firefox` repeats both checks in Firefox.
"""

import itertools
import json
import random
import re
import sys
import urllib.parse
from pathlib import Path
from string import Template

from appearance import assert_looks_right, assert_tables_fit
from harness.addresses import Ports
from harness.browser import ENTER, ESCAPE, LEFT, RIGHT, TAB, Browser
from harness.checks import until
from harness.client import request
from harness.hosts import Process
from harness.meshes import Mesh, loopback_nodes
from harness.nodes import LoopbackNode, Node
from harness.sandbox import Sandbox
from harness.traffic import Traffic
from harness.upstreams import Upstream
from steps import run_steps
from store_pages import HOSTILE, StorePages, follow, start_ui

LISTENERS_AND_CLUSTERS = """
{kind: Listener, name: web, bind: ":$web", protocol: http}
---
{kind: Listener, name: web-tls, bind: ":$tls", protocol: http, tls: internal}
---
{kind: Listener, name: database, bind: ":$database", protocol: tcp, to: postgres}
---
{kind: VirtualHost, name: admin, listeners: [web-tls], domains: [admin.shop.internal], routes: [{to: storefront}]}
---
kind: VirtualHost
name: api
listeners: [web]
domains: [api.example.com]
routes:
  - {match: {path_prefix: /v1/orders}, to: orders}
  - {match: {path_prefix: /v1/payments}, to: payments}
  - {match: {path_prefix: /v0}, respond: {status: 500}}
---
{kind: Cluster, name: storefront, endpoints: ["$up0", "$up1"], probe: {tcp: true, every: 500ms}}
---
{kind: Cluster, name: catalog, endpoints: ["$up2", "$closed"], probe: {tcp: true, every: 500ms}}
---
{kind: Cluster, name: orders, endpoints: ["$up3"], probe: {tcp: true, every: 500ms}}
---
{kind: Cluster, name: payments, endpoints: ["$dead"]}
---
{kind: Cluster, name: postgres, endpoints: ["$up4"], probe: {tcp: true, every: 500ms}}
"""
SHOP = """
kind: VirtualHost
name: shop
listeners: [web]
domains: [shop.example.com]
routes:
  - {match: {path_prefix: /products}, to: catalog}
  - {match: {path_prefix: /cart}, to: orders}
  - {match: {path_prefix: /}, to: storefront}
"""
SERVICES = """
{kind: Service, name: web}
---
{kind: Service, name: api, labels: {tier: core}}
---
{kind: Service, name: reports, keys: {prefix: reports/}}
---
{kind: Settings, name: api, env: {LOG_LEVEL: info}}
---
{kind: Segment, name: core, service_labels: {tier: core}, dry_run: true}
---
{kind: Authorization, name: api, service: api, allow: [{from: [web], path_prefix: /v1}, {path: /status}]}
"""
# Requests the URLs in its arguments through the proxy that `skein run` sets, until it is killed.
CALLER = """
import contextlib, itertools, sys, time, urllib.request
for url in itertools.cycle(sys.argv[1:]):
    with contextlib.suppress(OSError):
        urllib.request.urlopen(url).close()
    time.sleep(0.1)
"""
TRAFFIC = [
    *["shop.example.com/"] * 8,
    *["shop.example.com/products/7"] * 5,
    *["shop.example.com/cart", "api.example.com/v1/orders"] * 3,
    "api.example.com/v1/payments",
]

# Returns the pages whose links are on the screen, and large enough for a finger.
TOUCHABLE = """
return [...document.querySelectorAll("nav .group a")].filter((link) => {
  const { height, right, bottom } = link.getBoundingClientRect();
  return height >= 44 && right <= innerWidth && bottom <= innerHeight;
}).map((link) => link.textContent);
"""


class Shop:
    """Three nodes in front of a small shop, with steady traffic."""

    # The mesh of `start_services`.
    secure: Node

    def __init__(self, box: Sandbox) -> None:
        self.box, self.nodes = box, loopback_nodes(box, 3)
        for node, zone in zip(self.nodes, ("east", "east", "west"), strict=True):
            node.flags += ["--zone", zone]
        self.endpoints = ",".join(Mesh(self.nodes).bootstrap().addresses("client"))
        first = self.nodes[0]
        self.block, self.ports = first.ip.rpartition(".")[0], Ports(first.ip)
        self.dashboard = f"http://{first.address('admin')}/ui/"
        values = {name: str(self.ports[name]) for name in ("web", "tls", "database", "closed")}
        values |= {"closed": f"{self.block}.20:{values['closed']}", "dead": f"{self.block}.21:{values['closed']}"}
        values |= {f"up{index}": Upstream(ip=f"{self.block}.{10 + index}").address for index in range(5)}
        config = Template(f"{LISTENERS_AND_CLUSTERS}---{SHOP}").substitute(values)
        until("the mesh has a version", lambda: first.admin("/ui/api/overview").json().get("cluster_version"))
        until("the first config is applied", lambda: self.apply(config, "Set up the shop", "--wait").wait() == 0)
        requests = itertools.cycle(itertools.product(random.sample(TRAFFIC, len(TRAFFIC)), self.nodes))
        Traffic("requests", lambda: self.get(*next(requests)), 0.015)

    def apply(self, config: str, message: str, *flags: str) -> Process:
        arguments = ["-f", self.box.write("config.yaml", config), "-m", message, *flags]
        return self.box.start("apply", "skein", "apply", *arguments, "--endpoints", self.endpoints, "--timeout=60s")

    def get(self, target: str, node: Node) -> None:
        host, path = target.split("/", 1)
        request(f"http://{node.ip}:{self.ports['web']}/{path}", host=host)


def check_access(shop: Shop, _: Browser) -> None:
    assert request(f"{shop.dashboard}api/config", host="rebound.test").status == 403
    assert request(f"{shop.dashboard}api/config", "POST").status == 405
    assert request(f"{shop.dashboard}api/version?version=x").status == 400


def check_a_bad_rollout_is_shown_as_it_happens(shop: Shop, browser: Browser) -> None:
    browser.open(shop.dashboard.rstrip("/"))
    browser.expect(".tile", "Quorum", "Healthy: survives 1 failure")
    browser.expect(".problems", "catalog")
    apply = shop.apply(SHOP.replace("to: storefront", "to: payments"), "Move the storefront", "--rollout")
    browser.expect(".rollout", "Move the storefront", "reverted", "Undone by version")
    browser.expect(".stages li", "failed", "Changed", "Unchanged")
    assert apply.wait() != 0
    browser.click(".rollout header a")
    browser.expect(".source .added", "payments")
    browser.expect(".source .removed", "storefront")
    browser.click(".rollout a[href*=impact]")
    browser.expect(".impact", "Version", "Move the storefront", "Cluster/payments")


def check_a_dry_run_and_a_refusal_show_their_impact(shop: Shop, browser: Browser) -> None:
    browser.open(f"{shop.dashboard}impact")
    mistyped = SHOP.replace("shop.example.com", "shop.example.con")
    assert shop.apply(mistyped, HOSTILE, "--dry-run").wait() == 0
    assert shop.apply(mistyped, "Rename the shop", "--rollout").wait() != 0
    browser.expect(".impact", "Dry run", "would fail", "shop.example.com", "404")
    browser.expect(".impact", "refused", "Rename the shop")


def check_a_local_reply_is_not_blamed_on_an_upstream(shop: Shop, browser: Browser) -> None:
    shop.get("api.example.com/v0", shop.nodes[2])
    browser.open(f"{shop.dashboard}errors?status=500")
    browser.expect("tbody tr", "/v0", "the route's respond action")


def check_every_page_in_both_themes(shop: Shop, browser: Browser) -> None:
    versions = [row["version"] for row in request(f"{shop.dashboard}api/history").json()["versions"]]
    pages = {
        "overview": ("tbody tr", "n3", "synced", "west", "/s"),
        "graph?selected=cluster:default/payments": (".details", "payments", "failing", "100%"),
        "services": (".empty", "No services yet"),
        "top?by=cluster": ("tbody tr", "storefront", "/s"),
        "endpoints": ("tbody tr", "unhealthy", "catalog", "n1", "n2", "n3"),
        "errors": ("tbody tr", "503", "GET api.example.com/v1/payments"),
        "events": (".timeline li", "admin.shop.internal", "certificate"),
        "certificates": ("tbody tr", "admin.shop.internal"),
        "xds": (".empty", "xDS is disabled"),
        "doctor": ("tbody", "quorum", "clocks", "fsync"),
        "config?resource=VirtualHost/default/shop": (".source", "shop.example.com"),
        "history": ("tbody tr", "Set up the shop", "unverified"),
        f"version?version={versions[1]}": (".content", "Move the storefront", "reverted"),
        f"diff?from={versions[1]}": (".source .added", "storefront"),
        "impact": ("tbody tr", "fails", "%", "n1"),
        "rollouts": (".rollout", "reverted"),
        "explain?url=/cart&host=shop.example.com": (".facts", "shop", "orders"),
    }
    for path, expected in pages.items():
        browser.open(shop.dashboard + path)
        browser.expect(*expected)
        assert_looks_right(browser, path)


def check_the_keyboard_alone_is_enough(shop: Shop, browser: Browser) -> None:
    browser.open(shop.dashboard)
    for _ in range(10):
        if browser.texts(":focus") != ["Traffic graph"]:
            browser.press(TAB)
    browser.press(ENTER)
    browser.expect(".box", "storefront")
    browser.press("/payments")
    until("the search has filtered the graph", lambda: "storefront" not in str(browser.texts(".box")))
    for _ in range(10):
        if not browser.texts(".box:focus"):
            browser.press(TAB)
    browser.press(RIGHT * 4 + LEFT + ENTER)
    browser.expect(".details h2", "Cluster payments")
    browser.press(ESCAPE)
    assert not browser.texts(".details") and "payments" in browser.texts(".box:focus")[0]
    browser.script("history.back()")
    browser.expect(".details h2", "Cluster payments")

    browser.open(f"{shop.dashboard}explain")
    browser.click("[name=url]")
    browser.press(f"/products/1{TAB}shop.example.com{ENTER}")
    browser.expect(".facts", "catalog")


def check_a_phone_reaches_every_page_through_the_menu(shop: Shop, browser: Browser) -> None:
    browser.resize(360, 740)
    browser.open(shop.dashboard)
    browser.expect(".tile", "Quorum")
    assert browser.script(TOUCHABLE) == []
    browser.click("#menu")
    browser.screenshot("menu")
    pages = browser.script(TOUCHABLE)
    assert pages == browser.texts("nav .group a") and pages[:2] == ["Overview", "Keys"], pages
    browser.click("nav a[href=explain]")
    browser.expect("h1", "Explain")
    assert browser.script(TOUCHABLE) == []
    follow(browser, "#menu")
    browser.script("history.back()")
    browser.expect("h1", "Overview")
    assert browser.script(TOUCHABLE) == []
    browser.resize(1440, 900)


def check_a_refresh_disturbs_nothing(shop: Shop, browser: Browser) -> None:
    browser.resize(1440, 400)
    browser.open(shop.dashboard)
    browser.expect("tbody tr", "n3")
    browser.script("""
        document.querySelector("tbody a").focus();
        getSelection().selectAllChildren(document.querySelector("tbody .badge"));
        scrollTo(0, 50);
    """)
    state = "return [document.activeElement.textContent, String(getSelection()).trim(), scrollY]"
    before = browser.texts(".connection")
    until("the page refreshes", lambda: browser.texts(".connection") != before)
    assert browser.script(state) == ["n1", "synced", 50], browser.script(state)
    browser.resize(1440, 900)

    # Runs each timer at once, and counts the requests that this causes.
    requests_if_hidden = """
        const [hidden, real] = [arguments[0], { fetch, setTimeout }];
        let requests = 0;
        Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
        Object.assign(window, { fetch: () => new Promise(() => requests++), setTimeout: (run) => run() });
        document.dispatchEvent(new Event("visibilitychange"));
        Object.assign(window, real);
        return requests;
    """
    assert [browser.script(requests_if_hidden, hidden) for hidden in (True, False)] == [0, 1]
    browser.click("#pause")
    assert browser.script(requests_if_hidden, False) == 0


def check_hostile_text_stays_text(shop: Shop, browser: Browser) -> None:
    route = {"match": {"headers": [{"name": "x-note", "contains": HOSTILE}]}, "to": "payments"}
    host = {"kind": "VirtualHost", "name": "odd", "listeners": ["web"], "domains": ["odd.test"], "routes": [route]}
    assert shop.apply(json.dumps(host), HOSTILE, "--wait").wait() == 0
    shop.get("api.example.com/v1/payments/%3Cb%3E'onerror", shop.nodes[1])
    quoted = urllib.parse.quote(HOSTILE, safe="")
    for path, text in [
        ("history", HOSTILE),
        ("events", HOSTILE),
        ("impact", HOSTILE),
        ("graph", HOSTILE),
        ("config?resource=VirtualHost/default/odd", HOSTILE),
        ("errors?search=onerror", "%3Cb%3E'onerror"),
        (f"endpoints?cluster={quoted}", HOSTILE),
        (f"explain?url=/&host=odd.test&headers=x-note:{quoted}", HOSTILE),
    ]:
        browser.open(shop.dashboard + path)
        browser.expect("main", text)
        assert not browser.texts("main img"), path


def check_a_passed_stage_shows_how_it_was_judged(shop: Shop, browser: Browser) -> None:
    assert shop.apply("{kind: RolloutPolicy, bake: 1s}", "Bake briefly", "--wait").wait() == 0
    harmless = SHOP.replace("to: storefront", "to: storefront, timeout: 20s")
    assert shop.apply(harmless, "Raise a timeout", "--rollout").wait() == 0
    browser.open(f"{shop.dashboard}rollouts")
    browser.expect(".stages li", "passed", "Judged by")
    assert_tables_fit(browser, "rollouts")


def check_search_among_2000_clusters(shop: Shop, browser: Browser) -> None:
    clusters = (f"{{kind: Cluster, name: svc-{n}, endpoints: ['{shop.block}.30:{10000 + n}']}}" for n in range(2000))
    assert shop.apply("\n---\n".join(clusters), "Add many clusters").wait() == 0
    browser.open(f"{shop.dashboard}graph")
    browser.expect(".layer", "clusters", "of 2,005")
    assert len(browser.texts(".box")) < 500
    browser.screenshot("graph-large")
    browser.press("/svc-1234")
    until("one cluster and its endpoint are left", lambda: len(browser.texts(".box")) == 2)
    browser.click(".box.match")
    browser.expect(".details", "svc-1234", ":11234")


def check_no_script_failed_or_left_the_origin(shop: Shop, browser: Browser) -> None:
    assert not (errors := browser.script_errors()), errors
    urls = browser.requested_urls()
    assert urls and all(url.startswith(shop.dashboard.rstrip("/")) for url in urls), urls


def check_keys_are_browsed_through_skein_ui_only(shop: Shop, browser: Browser) -> None:
    name = "<img src=x onerror=alert(1)>+%41&#"
    keys = [{"key": f"app/users/{n:03}", "value_text": ""} for n in range(101)]
    keys += [{"key": f"app/{name}", "value_text": HOSTILE}, {"key_base64": "YXBwL/8=", "value_base64": "AEH/"}]
    shop.nodes[0].skein("kv", "import", "--timeout=60s", stdin=json.dumps({"format": "skein-kv-1", "keys": keys}))
    ui = shop.box.start("keys-ui", "skein", "ui", "--keys", "--no-open", "-o", "json", "--endpoints", shop.endpoints)
    browser.open(f"{shop.dashboard}keys")
    browser.expect(".card", "admin port", "skein ui --keys")
    assert not browser.texts(".notice, .controls")
    until("skein ui prints its URL", lambda: ui.output().rstrip().endswith("}"))
    browser.open(json.loads(ui.output())["url"])
    browser.expect(".card h2", "103 keys")
    assert browser.texts(".key-name") == ["app/"]
    follow(browser, ".key-name[href*=app]")
    browser.expect(".card", "103 keys", name, HOSTILE, "users/", "\\xff", "binary, 3 B")
    assert not browser.texts("main img, #create")
    assert_looks_right(browser, "keys")
    for link, value in (("onerror", HOSTILE), ("base64", "00 41 ff")):
        follow(browser, f".key-name[href*={link}]")
        browser.expect("pre", value)
        assert not browser.texts("main img")
        browser.screenshot(f"key-{link}")
        follow(browser, ".key-path a[href*=app]")
    browser.click("#search")
    browser.press(f"users/{ENTER}")
    follow(browser, "a[href*=from_base64]")
    browser.expect(".card", "1 more key", "100", "First page")
    ui.terminate()


def check_skein_ui_and_lost_nodes(shop: Shop, browser: Browser) -> None:
    folder = shop.box.home
    opener = folder / "opener"
    opener.write_text(f'#!/bin/sh\necho "$1" > {folder}/opened\n')
    opener.chmod(0o700)
    command = ["skein", "ui", "-o", "json", "--endpoints", shop.endpoints]
    ui = shop.box.start("ui", *command, env={"BROWSER": str(opener), "TMPDIR": str(folder)})
    redirect = Path(until("the browser is started", lambda: (folder / "opened").read_text().strip()))
    url = json.loads(ui.output())["url"]
    assert redirect.stat().st_mode & 0o077 == 0
    assert request(urllib.parse.urljoin(url, "/ui/api/config")).status == 403
    browser.open(redirect.as_uri())
    # Firefox abandons a script whose document is replaced.
    until("the redirect is followed", lambda: browser.script("return location.href") == url)
    browser.expect(".connection", "from n1")
    assert browser.call("/url") == url

    shop.nodes[0].kill()
    browser.expect(".alerts", "No report from 1 node", "n1")
    browser.expect(".tile", "Quorum", "Degraded: survives no further failure", "n1 is down")
    browser.screenshot("node-down")
    follow(browser, "nav a[href=store]")
    browser.expect(".alerts", "n1 did not respond")
    browser.expect(".card", "Watchers", "n2", "n3")
    follow(browser, "nav a[href=overview]")
    browser.expect(".tile", "Quorum")
    ui.terminate()
    assert ui.wait() == 0 and not redirect.exists()
    browser.expect(".connection", "Disconnected")
    browser.expect(".tile", "Nodes", "of 3 up")


def start_services(shop: Shop) -> str:
    """Starts a secure mesh of one node whose services call each other, and returns its dashboard's URL."""
    box, ip = shop.box, f"{shop.block}.4"
    service_socket, service_range = f"@skein-{ip}", f"{shop.block.rpartition('.')[0]}.255.0/24"
    flags = ["--service-range", service_range, "--service-dns=off", "--service-socket", service_socket]
    node = shop.secure = LoopbackNode(box, "secure", ip, "--workers=1", *flags).start("init")
    until("the services are applied", lambda: node.apply(SERVICES, "--wait"))
    run = ["skein", "run", "--socket", service_socket]
    port = Ports()["api"]
    (root := box.home / "api").mkdir()
    for name in ("v1", "status"):
        (root / name).touch()
    server = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "--directory", root, port]
    box.start("api", *run, "api", "--port", port, "--", *server)
    for caller, paths in {"web": ["v1"], "reports": ["v1", "status"]}.items():
        urls = [f"http://api.skein/{path}" for path in paths]
        box.start(caller, *run, caller, "--", sys.executable, "-c", CALLER, *urls)
    return start_ui(box, "secure-ui", *node.connection_flags())


def check_calls_between_services(shop: Shop, browser: Browser) -> None:
    browser.open(start_services(shop))
    browser.click("nav a[href*=services]")
    browser.expect("tbody tr", "reports", "Authorization/api: no allow rule matches", "Segment/core")
    browser.expect("tbody tr", "core", "allow[0]", "from: [web], path_prefix: /v1", "denied")
    browser.expect("tbody tr", "api", "pid", "current")
    browser.expect("tbody tr", "reports/", "pid", "unknown", "it has read no keys over HTTP")
    browser.expect(".edge-label", "denied")
    until("both callers are shown", lambda: len(browser.texts(".edge")) == 2)
    assert_looks_right(browser, "services")
    browser.click(".box[aria-label^=web]")
    until("only the calls of web are shown", lambda: len(browser.texts(".box")) == 2)
    browser.click("a[href*=Authorization]")
    browser.expect(".source", "path_prefix: /v1")
    for page, text in (("graph", "service calls"), ("top", "api"), ("overview", "One server")):
        browser.click(f"nav a[href*={page}]")
        browser.expect("main", text)
        found = re.findall("_service|local:|it has no endpoints|not in this node", browser.texts("main")[0])
        assert not found, f"{page}: {found}"
    assert not (errors := browser.script_errors()), errors


def check_keys_are_edited_and_the_store_is_shown(shop: Shop, browser: Browser) -> None:
    StorePages(shop.box, shop.secure, browser).run()


if __name__ == "__main__":
    # Each step starts from the state that the one before it left.
    run_steps(globals(), Shop)
