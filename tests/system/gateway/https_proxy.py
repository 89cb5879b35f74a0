#!/usr/bin/env python3
# tier: long
# area: proxy tls
# summary: A node's calls for ACME, discovery, key sets, authorization and spans, through tinyproxy and Squid
# needs: root ip unshare openssl pebble-challtestsrv caddy tinyproxy=apt:tinyproxy-bin
# needs: squid=deb:squid,apt:squid-common,apt:libecap3,apt:libltdl7,apt:libnetfilter-conntrack3
"""Checks --https-proxy and HTTPS_PROXY against two real proxies that require a password.

The proxies connect from an address of their own, by which the servers recognize a proxied call.
"""

import json
import shutil
import ssl
from pathlib import Path

from acme_mesh import Deployment, start_dns
from harness.certificates import base64url, make_certificate, make_jwt, openssl
from harness.checks import check, check_equal, confirm, eventually, passed, until
from harness.client import request
from harness.hosts import Process
from harness.meshes import Mesh
from harness.nodes import LoopbackNode, Node
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream
from step_ca import StepCa

PROXY_SOURCE, NODE_IP = "127.0.8.1", "127.0.7.1"
PASSWORD = "hunter2"
URL = f"http://ann:{PASSWORD}@proxy.test:3128"
CALLS = {"issuer.test", "keys.test", "authz.test", "spans.test"}
TINYPROXY = f"""
Listen 127.0.0.1
Port 3128
Bind {PROXY_SOURCE}
Timeout 600
BasicAuth ann {PASSWORD}
"""
SQUID = """
http_port 127.0.0.1:3128
tcp_outgoing_address {source}
auth_param basic program {home}/basic_ncsa_auth {home}/passwords
acl users proxy_auth REQUIRED
http_access allow users
cache_effective_user nobody
cache deny all
access_log none
cache_log /dev/null
pid_filename none
netdb_filename none
pinger_enable off
unlinkd_program /bin/true
logfile_daemon /bin/true
"""
CONFIG = """
kind: Defaults
tracing: {{ zipkin: "https://spans.test:{port}", sample_percent: 100 }}
---
{{ kind: Listener, name: api, bind: ":8080", protocol: http }}
---
kind: VirtualHost
name: api
listeners: [api]
domains: ["*"]
filters:
  - jwt: {{ issuer: "https://issuer.test:{port}", audiences: [api], jwks: {{ discover: true }} }}
  - ext_authz: {{ url: "https://authz.test:{port}", timeout: 30s }}
routes: [{{ respond: {{ status: 200 }} }}]
"""


class Outside(Handler):
    """Responds with the key set, which also passes as an approval, and records where each call came from."""

    def do_GET(self) -> None:
        self.read_body()
        if not self.headers.get("user-agent", "").startswith("skein/") or "proxy-authorization" in self.headers:
            return self.respond(403)
        self.server.state.sources[self.connection.server_name] = self.client_address[0]
        is_discovery = self.path == "/.well-known/openid-configuration"
        self.respond(200, self.server.state.discovery if is_discovery else self.server.state.key_set)

    do_POST = do_GET


class Calls:
    """The outside servers, and the nodes that call them."""

    def __init__(self, box: Sandbox) -> None:
        self.box, self.ca = box, StepCa(box)
        self.sources: dict[str, str] = {}
        openssl(box, "genrsa -out jwt.key 2048")
        modulus = bytes.fromhex(openssl(box, "rsa -in jwt.key -noout -modulus").decode().split("=")[1])
        self.key_set = json.dumps({"keys": [{"kty": "RSA", "n": base64url(modulus), "e": "AQAB"}]})
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(*make_certificate(box, "outside", ",".join(f"DNS:{it}" for it in CALLS), ca="root"))
        tls.sni_callback = lambda stream, name, _: setattr(stream, "server_name", name)
        self.server = Upstream(handler=Outside, state=self, tls=tls)
        claims = {"iss": f"https://issuer.test:{self.server.port}", "aud": "api", "exp": 1 << 32}
        self.discovery = json.dumps({"issuer": claims["iss"], "jwks_uri": f"https://keys.test:{self.server.port}/"})
        self.token = make_jwt("RS256", claims, lambda it: openssl(box, "dgst -sha256 -sign jwt.key", it.encode()))

    def start_node(self, *flags: str, **environment: str) -> Node:
        node = LoopbackNode(self.box, "n1", NODE_IP, "--workers=1", *flags)
        shutil.rmtree(node.data_dir, ignore_errors=True)
        node.environment = {"SSL_CERT_FILE": self.ca.root, **environment}
        return Mesh([node]).bootstrap().leader()

    def check_proxied(self, what: str, node: Node, expected: set[str]) -> None:
        """Checks which calls use the proxy, with a new config and after a restart from it. Stops the node."""
        headers = {"authorization": f"Bearer {self.token}"}
        for begin in (lambda: node.apply(CONFIG.format(port=self.server.port)), node.start):
            self.sources.clear()
            begin()
            until("a request passes", lambda: request(f"http://{NODE_IP}:8080/", headers=headers).status == 200)
            until("all servers are called", lambda: set(self.sources) == CALLS)
            check_equal(what, {name for name, ip in self.sources.items() if ip == PROXY_SOURCE}, expected)
            node.stop()
            shutil.rmtree(node.data_dir / "filters")
        passed(what)

    def check_acme(self) -> None:
        node = self.start_node(HTTPS_PROXY=URL.replace("ann", "bob"))
        deployment, logged = Deployment(self.ca, Mesh([node])), len(self.ca.process.log())
        deployment.add_hosts({"a.example.com": NODE_IP}, "http-01")
        error = eventually("wrong credentials are reported", lambda: deployment.last_error("a.example.com"))
        check("through the proxy proxy.test:3128" in error and "user and password" in error, error)
        node.environment["HTTPS_PROXY"] = URL
        node.restart()
        until("a certificate is issued", lambda: node.skein("cert", "renew", "a.example.com"))
        deployment.wait_served("ACME")
        node.stop()
        lines = map(json.loads, self.ca.process.log()[logged:].splitlines())
        sources = {line["request"]["remote_ip"] for line in lines if "request" in line}
        check_equal("the CA's clients", sources, {PROXY_SOURCE})


def start_tinyproxy(box: Sandbox) -> Process:
    return box.start("tinyproxy", "tinyproxy", "-d", "-c", box.write("tinyproxy.conf", TINYPROXY))


def start_squid(box: Sandbox) -> Process:
    # Squid's user may be unable to reach the helper where it is installed.
    shutil.copy(Path(str(shutil.which("squid"))).parents[1] / "lib/squid/basic_ncsa_auth", box.home)
    box.write("passwords", "ann:" + openssl(box, f"passwd -apr1 {PASSWORD}").decode())
    box.run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    config = box.write("squid.conf", SQUID.format(source=PROXY_SOURCE, home=box.home))
    return box.start("squid", "squid", "-N", "-d1", "-f", config)


def main() -> None:
    with sandbox(isolated=True) as box:
        start_dns(box)
        calls = Calls(box)
        for start in (start_tinyproxy, start_squid):
            proxy = start(box)
            eventually(f"{proxy.name} runs", lambda: request("http://127.0.0.1:3128/"))
            node = calls.start_node(f"--config={box.write('node.yaml', f'https-proxy: {URL}')}")
            calls.check_proxied("the setting applies", node, CALLS)
            node = calls.start_node(https_proxy=URL, no_proxy="10.0.0.0/8, .authz.test")
            calls.check_proxied("the default follows the variables", node, CALLS - {"authz.test"})
            calls.check_acme()
            proxy.kill()
        node = calls.start_node(f"--config={box.write('node.yaml', 'https-proxy: off')}", HTTPS_PROXY=URL)
        calls.check_proxied("`off` overrides the variable", node, set())
        confirm(PASSWORD not in (box.home / "n1.log").read_text(), "the password is not logged")


if __name__ == "__main__":
    main()
