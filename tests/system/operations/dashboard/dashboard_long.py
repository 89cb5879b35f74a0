#!/usr/bin/env python3
# tier: long
# area: operations xds tls
# summary: The dashboard shows the present: after changes, through an outage, with Envoy and with an ACME CA
# needs: ip unshare chromium chromedriver envoy openssl pebble pebble-challtestsrv
# takes: 4m
# timeout: 20m
"""Uses the dashboard while the mesh changes beneath it. Each step has a mesh of its own."""

import contextlib
import itertools
import json
import re
import statistics
import time
from collections.abc import Iterator

from appearance import assert_looks_right
from harness.acme import Pebble
from harness.addresses import Ports
from harness.browser import ENTER, Browser
from harness.checks import until
from harness.client import request
from harness.envoy import start_envoy
from harness.meshes import Mesh, loopback_nodes
from harness.nodes import Node
from harness.sandbox import Sandbox
from harness.traffic import Traffic
from harness.upstreams import Upstream
from key_tasks import KeyTasks
from steps import run_steps
from store_pages import follow, start_ui

SITE = """
{{kind: Listener, name: web, bind: ":{port}", protocol: http}}
---
{{kind: VirtualHost, name: site, domains: ["*"], routes: {routes}}}
"""
ENVOY = """
{{kind: Listener, name: {name}, bind: "{bind}", protocol: http, nodes: {{proxy: envoy}}}}
---
{{kind: VirtualHost, name: {name}, listeners: [{name}], domains: ["*"], routes: [{{respond: {{status: 200}}}}]}}
"""
ACME = """
{{kind: Defaults, acme: {acme}}}
---
{{kind: Listener, name: http, bind: ":80", protocol: http}}
---
{{kind: Listener, name: https, bind: ":443", protocol: http, tls: auto}}
---
kind: VirtualHost
name: site
listeners: [https]
domains: [shop.example.com, lost.example.com]
routes: [{{respond: {{status: 200}}}}]
"""
SAMPLE_SECONDS = 5


@contextlib.contextmanager
def running(box: Sandbox, browser: Browser, count: int, *, xds: bool = False) -> Iterator[list[Node]]:
    """A mesh without authentication. No script may fail while it runs."""
    nodes = loopback_nodes(box, count)
    for node in nodes:
        node.data_dir = box.home / f"data-{node.ip}-{node.ports['client']}"
        node.flags += [f"--xds-addr={node.ip}:{Ports(node.ip)['xds']}"] if xds else []
    Mesh(nodes).bootstrap()
    yield list(nodes)
    assert not (errors := browser.script_errors()), errors
    browser.open("about:blank")
    for node in nodes:
        node.kill()


def dashboard(node: Node) -> str:
    return f"http://{node.address('admin')}/ui/"


def check_a_button_asks_again(box: Sandbox, browser: Browser) -> None:
    with running(box, browser, 1) as (node,):

        def respond(status: int) -> None:
            routes = [{"match": {"methods": ["POST"]}, "respond": {"status": 418}}, {"respond": {"status": status}}]
            node.apply(SITE.format(port=port, routes=json.dumps(routes)), "--wait", "--accept-impact")

        port = Ports(node.ip)["web"]
        respond(201)
        browser.open(f"{dashboard(node)}explain?url=%2F")
        browser.expect(".facts", "201")
        respond(202)
        browser.click(".explain button")
        browser.expect(".facts", "202")
        for method in ("POST", "post"):
            browser.open(f"{dashboard(node)}explain?url=/&method={method}")
            browser.expect(".facts", str(request(f"http://{node.ip}:{port}/", method).status))

        current = node.admin("/ui/api/history").json()["current"]
        browser.open(f"{dashboard(node)}diff?from={current}")
        browser.expect(".empty", "have the same config")
        respond(203)
        browser.click(".compare button")
        browser.expect(".source .added", "203")


def check_wide_names_fit_their_boxes(box: Sandbox, browser: Browser) -> None:
    with running(box, browser, 1) as (node,):
        routes = [{"match": {"path_prefix": f"/{text * 40}"}, "respond": {"status": 200}} for text in "Wmi"]
        node.apply(SITE.format(port=Ports(node.ip)["web"], routes=json.dumps(routes)), "--wait")
        browser.open(f"{dashboard(node)}graph")
        browser.expect(".box .name", "/WW", "…")
        assert_looks_right(browser, "graph-wide")


def check_tasks_on_keys(box: Sandbox, browser: Browser) -> None:
    (node,) = loopback_nodes(box, 1)
    Mesh([node]).init()
    KeyTasks(box, node, browser).run()
    node.kill()


def check_an_endpoint_that_is_down_shows_why(box: Sandbox, browser: Browser) -> None:
    with running(box, browser, 1) as (node,):
        ports, healthy, killed = Ports(node.ip), Upstream(), Upstream()
        # The node's own second listener stands for a backend whose health check responds with 503.
        failing = f"{node.ip}:{ports['failing']}"
        endpoints = json.dumps([healthy.address, killed.address, failing])
        config = [
            f"{{kind: Listener, name: web, bind: ':{ports['web']}', protocol: http}}",
            f"{{kind: Listener, name: failing, bind: ':{ports['failing']}', protocol: http}}",
            "{kind: VirtualHost, name: site, listeners: [web], domains: ['*'], routes: [{to: shop}]}",
            "{kind: VirtualHost, name: odd, listeners: [failing], domains: ['*'], routes: [{respond: {status: 503}}]}",
            f"{{kind: Cluster, name: shop, endpoints: {endpoints}, probe: {{http: /health, every: 500ms}}}}",
        ]
        node.apply("\n---\n".join(config), "--wait")
        killed.close()
        for page, selector in (
            ("overview", ".problems li"),
            ("endpoints", "tbody tr"),
            ("graph", ".box"),
            ("events", ".timeline li"),
            ("doctor", "tbody tr"),
        ):
            browser.open(dashboard(node) + page)
            browser.expect(selector, killed.address, "connection refused")
            browser.expect(selector, failing, "status 503")


def check_an_outage_stays_a_drop_in_the_charts(box: Sandbox, browser: Browser) -> None:
    with running(box, browser, 3) as nodes:
        *victims, survivor = nodes
        port, addresses = Ports(survivor.ip)["web"], itertools.cycle(node.ip for node in nodes)
        survivor.apply(SITE.format(port=port, routes="[{respond: {status: 200}}]"), "--wait")
        traffic = Traffic("requests", lambda: request(f"http://{next(addresses)}:{port}/"), 1 / 15)

        def phase() -> range:
            """Lets traffic flow, and returns the start times of the samples that no change of the mesh touches."""
            start = time.time()
            time.sleep(7 * SAMPLE_SECONDS)
            return range(int(1000 * start), int(1000 * (time.time() - 4 * SAMPLE_SECONDS)))

        def rates(node: Node, times: range) -> list[float]:
            samples = node.admin("/ui/api/overview").json()["history"]
            return [it["traffic"]["requests_per_second"] for it in samples if it["time_ms"] in times]

        # No dashboard is open before the outage.
        before = phase()
        for node in victims:
            node.kill()
        during = phase()
        shown = [rates(survivor, before), rates(survivor, during)]
        for node in victims:
            node.start()
        for node in victims:
            node.wait_until_ready()
        after = phase()
        traffic.stop()
        # The restarted servers must have taken the past over by now.
        survivor.kill()
        for node in victims:
            high, low, again = (statistics.mean(rates(node, times)) for times in (before, during, after))
            print(f"{node.name} shows {high:.1f}, {low:.1f} and {again:.1f} requests a second")
            assert [rates(node, before), rates(node, during)] == shown, (node.name, shown)
            assert min(high, again) > 2 * low > 0
        browser.open(dashboard(victims[0]))
        browser.expect(".chart", "Requests")
        line = browser.script("return document.querySelector('.chart .line').getAttribute('d')")
        heights = [100 - float(y) for y in re.findall(r",([\d.]+)", line)]
        shape = "".join("^" if height > max(heights) * 0.6 else "_" for height in heights)
        assert re.search(r"\^{3}_{3,}\^{3}", shape), shape
        browser.screenshot("outage")


def check_keys_without_a_quorum(box: Sandbox, browser: Browser) -> None:
    with running(box, browser, 3) as (survivor, *victims):
        for key in ("a", "b"):
            survivor.skein("put", key, f"value of {key}", "--timeout=60s")
        browser.open(start_ui(box, "early-ui", *survivor.connection_flags()) + "keys?key=a&value=true")
        browser.expect("pre", "value of a")
        for node in victims:
            node.kill()
        until("the quorum is lost", lambda: not survivor.admin("/ui/api/overview").json()["has_quorum"])
        browser.script("document.getElementById('search').value = 'b'")
        follow(browser, "button[name=key]")
        assert not browser.texts("pre")
        browser.expect(".alerts", "quorum")
        assert not browser.texts("pre")

        browser.open(start_ui(box, "late-ui", "--keys", *survivor.connection_flags()))
        follow(browser, "nav a[href=overview]")
        browser.expect(".tile", "No quorum")
        for node in victims:
            node.start()
        follow(browser, "nav a[href=keys]")
        browser.expect("tbody tr", "value of b")


def check_an_envoy_is_shown_with_its_nack(box: Sandbox, browser: Browser) -> None:
    with running(box, browser, 1, xds=True) as (node,):
        address = f"127.0.0.1:{Ports()['web']}"
        node.apply(ENVOY.format(name="web", bind=address), "--wait")
        browser.open(f"{dashboard(node)}xds")
        browser.expect(".empty", "No clients")
        bootstrap = node.skein("xds", "bootstrap", "--name=edge", "--label=proxy=envoy")
        envoy = start_envoy(box, "envoy", box.write("envoy.yaml", bootstrap))
        until("Envoy serves", lambda: request(f"http://{address}/").status == 200)
        version = node.admin("/ui/api/history").json()["current"]
        browser.expect("tbody tr", "synced", "edge", f"version {version}", node.name)
        # Envoy cannot bind a port that is in use.
        node.apply(ENVOY.format(name="taken", bind=Upstream().address))
        browser.expect("tbody tr", "nack", "edge", "Rejected the", "Address already in use")
        assert_looks_right(browser, "xds-nack")
        envoy.kill()
        browser.expect(".empty", "No clients")


def check_certificates_of_an_acme_ca(box: Sandbox, browser: Browser) -> None:
    box.replace_file("/etc/resolv.conf", "nameserver 127.0.0.1\n")
    with running(box, browser, 1) as (node,):
        disabled = ["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="]
        box.start("dns", "pebble-challtestsrv", "-dns01=127.0.0.1:53", "-management=127.0.0.1:8055", *disabled)
        # Other names resolve to 127.0.0.1, where the node does not listen.
        record = json.dumps({"host": "shop.example.com", "addresses": [node.ip]})
        until("DNS has the host", lambda: request("http://127.0.0.1:8055/add-a", "POST", record).status == 200)
        ca = Pebble(box)
        browser.open(f"{dashboard(node)}certificates")
        browser.expect(".empty", "No certificates")
        node.apply(ACME.format(acme=json.dumps({**ca.settings, "email": "ops@example.com"})), "--accept-impact")
        until("HTTPS works", lambda: request(f"https://{node.ip}/", host="shop.example.com", tls=ca.trust))
        browser.expect("tbody tr:has(.badge.ok)", "shop.example.com", "valid", "listener", " days")
        browser.expect("tbody tr:not(:has(.badge.ok))", "lost.example.com", "challenge failed", "127.0.0.1:")
        assert_looks_right(browser, "certificates-acme")
        browser.click("#search")
        browser.press(f"lost{ENTER}")
        until("the search has one row", lambda: len(browser.texts("tbody tr")) == 1)


if __name__ == "__main__":
    run_steps(globals(), lambda box: box)
