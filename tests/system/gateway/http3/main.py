#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: HTTP/3 with Chromium, aioquic and ngtcp2: loss, rebinding, large bodies, config changes and restarts
# needs: root ip unshare openssl chromium chromedriver gtlsclient=apt:ngtcp2-client python:aioquic=pip:aioquic==1.*
# takes: 1m
"""Serves files and an upstream on a wildcard address, to three independent QUIC implementations."""

import asyncio
import base64
import hashlib
import os
import signal
from pathlib import Path

from harness.browser import Browser
from harness.certificates import make_certificate, openssl
from harness.checks import check_equal, confirm, eventually, passed, skip_part
from harness.nodes import LoopbackNode
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream
from quic_client import connect

# Not the source address that the kernel would choose for a response.
IP, PORT = "127.0.0.9", 443
CONFIG = """
kind: Listener
name: edge
bind: ":443"
protocol: http
http3: true
tls: { certificates: [{ certificate_chain: HOME/site.pem, private_key: HOME/site.key }] }
---
kind: VirtualHost
name: site
domains: ["*"]
error_pages: [{ statuses: [404], html: "<p>lost</p>" }]
routes:
  - { match: { path_prefix: /api }, to: api, timeout: 2m, upgrades: [websocket] }
  - { match: { path_prefix: /version }, respond: { status: 200, body: first } }
  - files: { root: HOME/www }
---
{ kind: Cluster, name: api, endpoints: ["127.0.0.1:8000"] }
"""
LARGE = os.urandom(8 << 20).hex()


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


class Api(Handler):
    def do_POST(self) -> None:
        self.respond(200, digest(self.read_body()))

    def do_GET(self) -> None:
        """Accepts a WebSocket handshake, and returns the bytes that follow."""
        key = self.headers["sec-websocket-key"] + "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
        accept = base64.b64encode(hashlib.sha1(key.encode()).digest())
        head = b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\nsec-websocket-accept: %s\r\n\r\n"
        self.wfile.write(head % accept)
        self.wfile.write(self.rfile.read())


class WildcardNode(LoopbackNode):
    def _placement(self) -> list[str]:
        return [it for it in super()._placement() if "--proxy-ip" not in it] + ["--proxy-ip=0.0.0.0"]


def check_ngtcp2(box: Sandbox) -> None:
    def fetch(name: str, *flags: str, ip: str = IP) -> str:
        (box.home / name).unlink(missing_ok=True)
        options = ["-q", "--exit-on-all-streams-close", "--handshake-timeout=30s", "--download=.", *flags]
        box.run("gtlsclient", *options, ip, PORT, f"https://site.test/{name}", seconds=180)
        return (box.home / name).read_text()

    for condition, flags in {
        "loss": ["--tx-loss=0.03", "--rx-loss=0.03"],
        "migration": ["--change-local-addr=100ms"],
        "NAT rebinding": ["--change-local-addr=300ms", "--nat-rebinding", "--delay-stream=500ms"],
    }.items():
        confirm(fetch("large", *flags) == LARGE, f"ngtcp2 downloads with {condition}")
        confirm(fetch("api", "-mPOST", "-dwww/large", *flags) == digest(LARGE), f"ngtcp2 uploads with {condition}")
    if "::1" in box.ip("address show lo"):
        confirm(fetch("version", ip="::1") == "first", "IPv6 is served")
    else:
        skip_part("IPv6, which this machine lacks")


def check_chromium(box: Sandbox) -> None:
    key = base64.b64encode(hashlib.sha256(openssl(box, "pkey -in site.key -pubout -outform der")).digest()).decode()
    flags = [
        f"--ignore-certificate-errors-spki-list={key}",
        f"--host-resolver-rules=MAP site.test {IP}, MAP * ~NOTFOUND",
        # This allows a private CA for the host. On the real port, only Alt-Svc leads to HTTP/3.
        "--origin-to-force-quic-on=site.test:1",
    ]
    browser = Browser(box, None, tuple(flags))

    def protocol() -> str:
        browser.open(f"https://site.test/?{os.urandom(4).hex()}")
        return str(browser.script("return performance.getEntriesByType('navigation')[0].nextHopProtocol"))

    check_equal("the first protocol", protocol(), "h2")
    eventually("Chromium follows Alt-Svc", lambda: protocol() == "h3")
    browser.call("/timeouts", script=120_000)
    code = """return fetch('/large').then((it) => it.text())
        .then((body) => fetch('/api', { method: 'POST', body })).then((it) => it.text())"""
    confirm(browser.script(code) == digest(LARGE) and protocol() == "h3", "Chromium downloads and uploads")


async def check_aioquic(node: LoopbackNode, config: str, ca: Path) -> None:
    async with connect(IP, PORT, ca) as client:
        responses = await asyncio.gather(*(client.get("/version") for _ in range(300)))
        check_equal("concurrent responses", set(responses), {(200, "first")})
        check_equal("an error page", await client.get("/missing"), (404, "<p>lost</p>"))
        tunnel = client.start("CONNECT", "/api", {":protocol": "websocket", "sec-websocket-version": "13"})
        check_equal("a WebSocket tunnel", await client.finish(tunnel, "echo"), (200, "echo"))
        upload = client.start("POST", "/api")
        await asyncio.to_thread(node.apply, config.replace("body: first", "body: second"), "--wait")
        check_equal("the new config", await client.get("/version"), (200, "second"))
        stopping = asyncio.create_task(asyncio.to_thread(node.stop))
        await asyncio.sleep(2)
        check_equal("an upload", await client.finish(upload, "late"), (200, digest("late")))
        check_equal("the exit code", await stopping, 0)
    passed("aioquic's request survives a config change and a shutdown")


def check_reset(box: Sandbox, node: LoopbackNode) -> None:
    flags = ["--delay-stream=5s", "--timeout=5m"]
    client = box.start("gtlsclient", "gtlsclient", *flags, IP, PORT, "https://site.test/")
    client.wait_for("HANDSHAKE_DONE")
    client.send_signal(signal.SIGSTOP)
    node.restart(signal.SIGKILL)
    client.send_signal(signal.SIGCONT)
    client.wait_for(" SR ")
    passed("a restarted node resets its old connections")


def main(box: Sandbox) -> None:
    (box.home / "www").mkdir()
    box.write("www/index.html", "<p>home</p>")
    box.write("www/large", LARGE)
    ca, _ = make_certificate(box, "ca")
    make_certificate(box, "site", "DNS:site.test", ca="ca")
    Upstream(port=8000, handler=Api)
    node = WildcardNode(box, "n1", "127.0.0.1", "--workers=4", f"--files-root={box.home / 'www'}")
    node.start("init").wait_until_ready()
    config = CONFIG.replace("HOME", str(box.home))
    node.apply(config, "--wait")
    check_ngtcp2(box)
    check_chromium(box)
    check_reset(box, node)
    asyncio.run(check_aioquic(node, config, ca))


if __name__ == "__main__":
    with sandbox(isolated=True) as host:
        main(host)
