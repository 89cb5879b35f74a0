"""The staff's portal: a wildcard certificate by DNS-01, and one login that has to outlast every step."""

import json
import secrets
import socket
import ssl
import urllib.parse
from collections.abc import Iterable
from pathlib import Path

from harness.acme import TSIG_KEY, Pebble, start_bind
from harness.checks import TIMEOUT_SECONDS, check, check_equal, eventually, until
from harness.client import Response, request
from harness.nodes import Node
from harness.sandbox import Sandbox
from harness.upstreams import Handler, Upstream

DOMAIN, PORT = "staff.example.com", 8443


class Echo(Handler):
    def do_GET(self) -> None:
        seen = {name: self.headers[name] for name in ("x-user", "x-issued", "content-length")}
        self.respond(200, json.dumps({**seen, "path": self.path, "body": self.read_body()}))

    do_POST = do_GET


class Portal:
    """Starts the servers that config/mesh/portal.yaml refers to. load/staff.py reads the files that it writes."""

    def __init__(self, laptop: Sandbox, ip: str) -> None:
        self.laptop = laptop
        laptop.start("provider", "node", Path(__file__).with_name("apps") / "provider.js", f"http://{ip}:9400")
        Upstream(ip=ip, port=9000, handler=Echo)
        Upstream("primary", ip, 9001)
        start_bind(laptop, ip)
        self.ca = Pebble(laptop, resolver=ip, ip=ip)
        laptop.write("portal-root.pem", self.ca.root)
        keys = {"tsig": TSIG_KEY, "portal": secrets.token_hex(32), "reports": secrets.token_hex(32)}
        self.secret_files = {name: laptop.write(f"{name}.key", key) for name, key in keys.items()}

    def sign_in(self, first: Node, second: Node) -> None:
        """Starts the login on one node, and finishes it on another."""

        def get(node: Node, target: str, cookie: str) -> Response:
            url, headers = f"https://{node.ip}:{PORT}{target}", {"accept": "text/html", "cookie": cookie}
            response = request(url, host=DOMAIN, headers=headers, tls=self.ca.trust)
            check_equal(f"the status ({response.text})", response.status, 303)
            return response

        def attempt() -> str:
            started = get(first, "/", "")
            callback = urllib.parse.urlsplit(request(started.headers["location"]).headers["location"])
            return _cookies(get(second, f"{callback.path}?{callback.query}", _cookies(started)))

        session = eventually("a user signs in, under a wildcard certificate", attempt)
        check(len(session) < 2000, "the session has a claim that `keep_claims` does not list")
        self.laptop.write("session", session)

        def serials() -> set[str]:
            return {it["serial"] for it in first.json("cert", "list")["certificates"] if "example.com" in it["host"]}

        until(f"{DOMAIN} shares the wildcard's certificate", lambda: len(serials()) == 1)

    def check_defaults(self, nodes: Iterable[Node]) -> None:
        """A route with no settings forwards an unusual path, unless that could evade the login."""

        def get(node: Node, path: str) -> Response:
            return request(f"https://{node.ip}:{PORT}{path}", host=DOMAIN, tls=self.ca.trust)

        for node in nodes:
            response = get(node, "/packages/@scope%2fname")
            check_equal(f"the status on {node.name} ({response.text})", response.status, 200)
            check_equal("the forwarded path", response.json()["path"], "/packages/@scope%2fname")
            check_equal(f"the status of an evasion on {node.name}", get(node, "/packages/..%2fstaff").status, 400)

    def check_resumption(self, first: Node, others: Iterable[Node]) -> None:
        def connect(node: Node, session: ssl.SSLSession | None) -> ssl.SSLSession:
            plain = socket.create_connection((node.ip, PORT), TIMEOUT_SECONDS)
            with self.ca.trust.wrap_socket(plain, server_hostname=DOMAIN, session=session) as stream:
                check(stream.session_reused or not session, f"not on {node.name}")
                # TLS 1.3 sends tickets after the handshake.
                stream.sendall(f"GET /healthz HTTP/1.1\r\nhost: {DOMAIN}\r\n\r\n".encode())
                stream.recv(4096)
                return stream.session

        def resumes() -> bool:
            session = connect(first, None)
            return all(connect(it, session) for it in others)

        until(f"a TLS session from {first.name} resumes on every node", resumes)


def check_access_log(nodes: Iterable[Node]) -> None:
    """Call this after `check_resumption`, whose requests go to a route without logs."""
    for node, offset in [(it, len(it.process.output())) for it in nodes]:
        until(f"{node.name} logs HTTP/3", lambda it=node, offset=offset: "HTTP/3 /\n" in it.process.output()[offset:])
        check("/healthz" not in node.process.output(), f"{node.name} logs the health checks")


def _cookies(response: Response) -> str:
    pairs = [it.partition(";")[0] for it in response.headers.get_all("set-cookie")]
    return "; ".join(it for it in pairs if not it.endswith("="))
