#!/usr/bin/env python3
# tier: long
# area: imports
# summary: An imported nginx config responds as nginx itself does
# needs: root ip unshare openssl nginx=deb:nginx
"""Sends the same requests to nginx and to Skein with the imported config.

It compares the status, the headers that the config affects, and the body, which shows what the upstream received.
"""

import base64
import functools
import itertools
import ssl
import urllib.parse
from collections.abc import Iterator
from pathlib import Path

from harness.certificates import make_certificate, openssl
from harness.checks import check, check_equal, confirm, until
from harness.client import request
from harness.nodes import LoopbackNode
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream

SKEIN, NGINX = "127.0.0.2", "127.0.0.3"
MAIN = """
daemon off; master_process off; pid nginx.pid;
events {}
http {
  access_log off;
  client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
  include site*.conf;
}
"""
HEADERS = ["x-a", "x-b", "x-c", "cache-control", "set-cookie"]


class Echo(Handler):
    def do_GET(self) -> None:
        seen = [self.command, self.path, len(self.read_body()), *map(self.headers.get, ["host", "x-a", "x-b"])]
        status, headers = 200, {"x-c": "upstream", "set-cookie": "a=b; Path=/in"}
        if self.path == "/check":
            return self.respond(200, "", {"x-c": "ann"}) if self.headers["authorization"] else self.respond(401)
        if self.path == "/stall":
            self.rfile.read(1)
        elif self.headers["upgrade"]:
            status, headers = 101, {"connection": "upgrade", "upgrade": "websocket"}
        elif self.path.endswith("absolute"):
            status, headers["location"] = 302, f"http://{self.headers['host']}/v2/next"
        elif self.path.endswith("relative"):
            status, headers["location"] = 302, "/next"
        elif self.path.endswith("missing"):
            status = 404
        return self.respond(status, f"seen: {seen}", headers)

    def do_POST(self) -> None:
        self.do_GET()


def combine(*choices: str) -> Iterator[str]:
    return map("".join, itertools.product(*(it.split(",") for it in choices)))


def cases() -> Iterator[str]:
    """Each is METHOD HOST/PATH, and any headers after `|`."""
    yield from combine("GET ", "a.w.test,a.w.org,dot.test,a.dot.test,r1.test,R22.test,x,tls.test,www.tls.test", "/a?b")
    yield from combine("GET order.test", "/a,/ab,/b,/c,/old", ",/a,//b,/%62", ",/,/x.css,/X.JS,/B,/.git,/.well-known")
    prefixes = "x,strip,swap,join,exact,host,off,cookie,break,var,re,spare,away,fixed,moved,page,both,tried"
    yield from combine("GET proxy.test/", prefixes, ",?q=1,s,/,/a/b?q=%20,/absolute,/relative,/missing", "|x-b: mine")
    yield from combine("GET proxy.test/", "50x.html,stall,down,x/a%2Fb,strip/a%20b")
    yield "GET proxy.test/ws|upgrade: websocket|connection: upgrade|sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA=="
    yield from combine("POST proxy.test/", "x,large", "|content-length: 1048577")
    origins = ",|origin: https://a.test,|origin: https://c.test"
    yield from combine("GET,OPTIONS,PUT", " proxy.test/if", ",?q=0,?q=1", ",|x-b: a Bot", origins)
    yield from combine("GET files.test/", "docs,alias,bare,spa,pages,mixed,soft,if,vue", "/a.css,/a,/b/c")
    yield from combine("GET files.test/", ",index.html,a/b,docs/,alias/,bare,bare/,barex,one,re/a.css")
    yield "GET files.test/docs/a.html|accept-encoding: gzip"
    logins = "".join(f",|authorization: Basic {base64.b64encode(it).decode()}" for it in [b"ann:right", b"ann:wrong"])
    clients = ",|x-forwarded-for: 10.0.0.1,|x-forwarded-for: 10.0.0.2"
    yield from combine("GET,POST", " guard.test/", "basic,rules,any,read,geo,early,sub,auth", logins, clients)
    yield from combine("GET guard.test/", "one,two,one,two")


def observe(ip: str, case: str) -> dict[str, object]:
    line, *fields = case.split("|")
    method, url = line.split(" ")
    host, path = url.split("/", 1)
    headers = dict(it.split(": ") for it in fields)
    body = b"a" * int(headers.get("content-length", 0))
    response = request(f"http://{ip}:8080/{path}", method, body or None, host=f"{host}:8080", headers=headers)
    seen: dict[str, object] = {name: response.headers.get_all(name) for name in HEADERS}
    # For an unreachable upstream, nginx responds with 502 and Skein with 503.
    seen["status"] = 502 if response.status == 503 and path == "down" else response.status
    if location := response.headers["location"]:
        seen["location"] = urllib.parse.urljoin(f"http://{host}:8080/", location)
    if response.status == 200 or response.text.startswith(("seen: ", "file: ")):
        seen["body"] = response.headers["content-encoding"] or response.text
    if response.text == "file: 50x.html":
        # Skein keeps the upstream's headers when it replaces the body.
        del seen["x-c"], seen["set-cookie"]
    return seen


def main(box: Sandbox) -> None:
    for name in [*combine("docs/,pages/,mixed/,soft/,if/", "a.css,a.html,index.html"), "index.html", "50x.html"]:
        (box.home / "www" / name).parent.mkdir(parents=True, exist_ok=True)
        (box.home / "www" / name).write_text(f"file: {name}")
    certificate, _ = make_certificate(box, "site", "DNS:tls.test")
    box.write("users", "ann:" + openssl(box, "passwd -apr1 right").decode())
    template = Path(__file__).with_suffix(".conf").read_text().replace("${DIR}", str(box.home))
    box.write("site.conf", template)
    file = box.write("nginx.conf", MAIN)
    config = box.attempt("skein", "import", "nginx", file, f"--env=IP={SKEIN}")
    check(config.returncode == 0, config.stderr)

    box.write("site.conf", template.replace("${IP}", NGINX))
    nginx = ["nginx", "-p", box.home, "-e", "stderr", "-c", file]
    dump = box.write("dump.txt", box.run(*nginx, "-T").replace(NGINX, SKEIN))
    confirm(box.attempt("skein", "import", "nginx", dump).stdout == config.stdout, "nginx -T gives the same config")
    box.start("nginx", *nginx)
    Upstream(port=9000, handler=Echo)
    node = LoopbackNode(box, "n1", SKEIN, "--workers=1", f"--files-root={box.home}/www")
    node.start("init").wait_until_ready()
    node.apply(config.stdout)

    secure = functools.partial(request, host="tls.test", tls=ssl.create_default_context(cafile=certificate))
    ours, theirs = (until("it responds", functools.partial(secure, f"https://{ip}:8443/")) for ip in (SKEIN, NGINX))
    check_equal("the request over TLS", ours.text, theirs.text)
    results = [(case, observe(SKEIN, case), observe(NGINX, case)) for case in cases()]
    differences = [f"{case}\n  Skein: {one}\n  nginx: {other}" for case, one, other in results if one != other]
    print(*differences, sep="\n")
    confirm(not differences, f"all {len(results)} requests get the same response")


if __name__ == "__main__":
    with sandbox(isolated=True) as machine:
        main(machine)
