#!/usr/bin/env python3
# tier: ci
# area: imports
# summary: Imported configs behave as their originals do in Envoy
# needs: ip unshare envoy openssl
"""Serves Envoy configs with a real Envoy and, imported, with Skein, and fails if upstreams or clients see a difference.

The configs and requests are in fixtures/import.
"""

import base64
import gzip
import http.client
import json
import re
import shlex
import ssl
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha1
from pathlib import Path

from harness.addresses import Ports
from harness.certificates import base64url, make_jwt, openssl
from harness.checks import TIMEOUT_SECONDS, Failure, check, passed, until
from harness.envoy import start_envoy
from harness.meshes import single_node
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream

FIXTURES = Path(__file__).resolve().parent / "fixtures/import"
# How long a mirrored request may arrive after its original.
MIRROR_SECONDS = 5
# What each proxy says about itself, its connections and its traces. tests/integration/envoy/README.md covers these.
IGNORED_HEADERS = re.compile(
    "server|date|via|proxy-status|connection|keep-alive|content-length|transfer-encoding|vary|x-case|x-request-id|"
    "x-forwarded-for|x-envoy-.*|traceparent|tracestate|b3|x-b3-.*|x-datadog-.*|sw8.*|"
    # Browsers treat the two proxies' values alike: Skein also lists the methods that are always allowed.
    "access-control-(allow-methods|allow-headers|max-age)"
)
# The headers that describe the text of an error.
ERROR_HEADERS = re.compile("content-type|www-authenticate|retry-after|x-local-rate-limit|x-content-type-options")
WEBSOCKET_KEY = "dGhlIHNhbXBsZSBub25jZQ=="
TOKENS: dict[str, dict[str, object]] = {
    "staff": {"iss": "staff", "aud": "api", "sub": "ann", "roles": ["user"]},
    "admin": {"iss": "staff", "aud": "api", "sub": "eve", "roles": ["user", "admin"]},
    "expired": {"iss": "staff", "aud": "api", "sub": "ann", "exp": 1000},
    "partner": {"iss": "partner", "sub": "bob"},
}


@dataclass(frozen=True)
class Case:
    """A request, and text that its outcome must contain, so that the proxies cannot agree on a failure."""

    listener: str
    method: str
    target: str
    headers: dict[str, str] = field(default_factory=dict)
    body: str | None = None
    expected: str = ""
    # The SNI, if the client uses TLS.
    server_name: str | None = None


@dataclass(frozen=True)
class Config:
    """A bootstrap in which LISTENER_name and UPSTREAM_name stand for ports. UPSTREAM_a__1 and a__2 look alike."""

    name: str
    template: str
    cases: list[Case]


class Keys:
    """One RSA key, which signs the tokens and has a certificate for both ends of every TLS connection."""

    def __init__(self, box: Sandbox) -> None:
        self.box, self.key, self.certificate = box, box.home / "key.pem", box.home / "certificate.pem"
        request = f"req -x509 -newkey rsa:2048 -nodes -subj /CN=test -keyout {self.key} -out {self.certificate}"
        names = "subjectAltName=DNS:example.test,DNS:*.example.com,IP:127.0.0.1"
        openssl(box, f"{request} -addext {names} -addext basicConstraints=CA:FALSE")
        modulus = bytes.fromhex(openssl(box, f"rsa -in {self.key} -noout -modulus").decode().split("=")[1])
        self.key_set = json.dumps({"keys": [{"kty": "RSA", "alg": "RS256", "e": "AQAB", "n": base64url(modulus)}]})
        self.server, self.client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.client.check_hostname, self.client.verify_mode = False, ssl.CERT_NONE
        self.client.set_alpn_protocols(["http/1.1"])
        for context in self.server, self.client:
            context.load_cert_chain(self.certificate, self.key)

    def token(self, claims: dict[str, object]) -> str:
        return make_jwt("RS256", claims, lambda text: openssl(self.box, "dgst -sha256 -sign key.pem", text.encode()))


def header_lines(headers: Iterable[tuple[str, str]]) -> list[str]:
    """The headers that are compared. Repeated fields and lists mean the same (RFC 9110, 5.3)."""
    lists = defaultdict(list)
    for name, value in headers:
        if not IGNORED_HEADERS.fullmatch(name.lower()):
            lists[name.lower()].append(value.replace(", ", ","))
    return sorted(f"{name}: {','.join(values)}" for name, values in lists.items())


class Application(Handler):
    """The application, an authorization service and a key server. `x-statuses` fails a request's first attempts."""

    # What all upstreams have received, by the request's `x-case`.
    seen: defaultdict[str, list[str]] = defaultdict(list)

    def do_GET(self) -> None:
        body = self.read_body()
        if self.server.name == "keys":
            return self.respond(200, self.server.state.key_set)
        if self.server.name == "authz":
            user = self.headers["x-allow"] if self.path.startswith("/check/") else None
            return self.respond({None: 401, "error": 500}.get(user, 200), "", {"x-user": user or "none"})
        attempts = Application.seen[self.headers["x-case"]]
        status = [*re.findall(r"\w+", self.headers["x-statuses"] or "")[len(attempts) :], "200"][0]
        lines = [f"{self.server.name} {self.command} {self.path}", *header_lines(self.headers.items()), f"body {body}"]
        attempts.append(" | ".join(lines))
        time.sleep(float(self.headers["x-delay-seconds"] or 0))
        if status == "stall":
            self.rfile.read(1)
        elif self.headers["upgrade"]:
            digest = sha1(f"{self.headers['sec-websocket-key']}258EAFA5-E914-47DA-95CA-C5AB0DC85B11".encode()).digest()
            accept = base64.b64encode(digest).decode()
            self.respond(101, "", {"connection": "upgrade", "upgrade": "websocket", "sec-websocket-accept": accept})
        else:
            headers = {"x-upstream": self.server.name, "x-internal": "1", "content-type": "text/plain"}
            self.respond(int(status), "a body that is long enough to be compressed\n" * 3, headers)

    do_POST = do_PUT = do_DELETE = do_OPTIONS = do_GET


def wait_for_mirrors(have_arrived: Callable[[], object]) -> None:
    """The comparison reports those that are still missing afterwards."""
    with suppress(Failure):
        until("mirrored requests have arrived", have_arrived, MIRROR_SECONDS)


class Comparison:
    """Runs one config after the other, each in a new Envoy and on the same Skein node."""

    def __init__(self, box: Sandbox) -> None:
        self.box, self.keys = box, Keys(box)
        # Skein verifies an upstream even if Envoy's config does not ask for it. The import reports that.
        box.environment["SSL_CERT_FILE"] = str(self.keys.certificate)
        self.upstreams: dict[str, Upstream] = {}
        self.node = single_node(box, "--workers=2")

    def write(self, config: Config, listeners: Ports) -> Path:
        def port(match: re.Match[str]) -> str:
            kind, name = match.groups()
            if kind == "UPSTREAM" and name not in self.upstreams:
                self.upstreams[name] = Upstream(
                    name.split("__")[0], handler=Application, state=self.keys, tls=self.keys.server,
                    is_tls_optional=True,
                )
            return str(listeners[name] if kind == "LISTENER" else self.upstreams[name].port)

        text = re.sub(r"(LISTENER|UPSTREAM)_(\w+)", port, config.template).replace("KEY_SET", self.keys.key_set)
        return self.box.write("envoy.yaml", text)

    def through_envoy(self, config: Config) -> list[list[str]]:
        ports = Ports()
        admin = {"admin": {"address": {"socket_address": {"address": "127.0.0.1", "port_value": ports["admin"]}}}}
        path, flags = self.write(config, ports), ["--config-yaml", json.dumps(admin)]
        envoy = start_envoy(self.box, "envoy", path, *flags, admin=ports.address("admin"))
        responses = self.send_all("envoy", config, ports)
        for index, case in enumerate(config.cases):
            wait_for_mirrors(lambda i=index, c=case: c.expected in outcome("envoy", i, responses))
        envoy.kill()
        return responses

    def through_skein(self, config: Config) -> list[list[str]]:
        ports = Ports()
        imported = self.box.skein("import", "envoy", self.write(config, ports))
        self.node.apply(imported, "--wait", "--owner=import", "--prune", "--accept-impact")
        return self.send_all("skein", config, ports)

    def send_all(self, proxy: str, config: Config, ports: Ports) -> list[list[str]]:
        return [self.send(case, ports[case.listener], f"{proxy}-{index}") for index, case in enumerate(config.cases)]

    def send(self, case: Case, port: int, label: str) -> list[str]:
        """What the client sees."""
        headers = {"host": "example.test", "x-case": label, **case.headers}
        if "upgrade" in headers:
            headers |= {"sec-websocket-key": WEBSOCKET_KEY, "sec-websocket-version": "13"}
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)
        try:
            connection.connect()
            if case.server_name:
                connection.sock = self.keys.client.wrap_socket(connection.sock, server_hostname=case.server_name)
            connection.request(case.method, case.target, case.body, headers)
            response = connection.getresponse()
            body = response.read()
        except (ConnectionError, ssl.SSLError, http.client.HTTPException):
            return ["closed"]
        finally:
            connection.close()
        received = [(name.lower(), value) for name, value in response.getheaders()]
        if ("access-control-allow-origin", "*") in received:
            received = [(name, headers["origin"] if "allow-origin" in name else value) for name, value in received]
        if "access-control-request-method" in headers:
            # Browsers ignore it in the response to a preflight request.
            received = [(name, value) for name, value in received if name != "access-control-expose-headers"]
        if "x-upstream" not in response.headers and response.status != 200:
            # Each proxy has its own words for an error, and Envoy uses 503 for a broken response too.
            status = 503 if response.status == 502 else response.status
            return [f"status {status}", *header_lines(it for it in received if not ERROR_HEADERS.fullmatch(it[0]))]
        text = (gzip.decompress(body) if response.headers["content-encoding"] == "gzip" else body).decode()
        lines = [line.removesuffix("; charset=utf-8") for line in header_lines(received)]
        return [f"status {response.status}", *lines, f"body {text!r}"]

    def run_all(self, configs: Iterable[Config]) -> None:
        failures = list(map(self.run, configs))
        summary = f"{failures.count(0)} of {len(failures)} configs behave the same"
        check(failures and not any(failures), summary)
        passed(summary)

    def run(self, config: Config) -> int:
        """Prints the differences, and returns their number."""
        Application.seen.clear()
        in_envoy, in_skein = self.through_envoy(config), self.through_skein(config)
        count = {proxy: 0 for proxy in ["envoy", "skein"]}

        def is_balanced() -> bool:
            for proxy in count:
                count[proxy] = sum(len(Application.seen[f"{proxy}-{index}"]) for index in range(len(config.cases)))
            return count["envoy"] == count["skein"]

        wait_for_mirrors(is_balanced)
        failures = 0
        for index, case in enumerate(config.cases):
            theirs, ours = outcome("envoy", index, in_envoy), outcome("skein", index, in_skein)
            if theirs != ours or case.expected not in ours:
                failures += 1
                print(f"FAIL  {config.name}: {case}\n      Envoy: {theirs}\n      Skein: {ours}")
        verdict = "FAIL" if failures else "same"
        print(f"{verdict}  {config.name}: {len(config.cases)} requests, {count['skein']} at upstreams", flush=True)
        return failures


def outcome(proxy: str, index: int, responses: list[list[str]]) -> str:
    """What the upstreams and the client saw of one request."""
    return " || ".join([*sorted(Application.seen[f"{proxy}-{index}"]), " | ".join(responses[index])])


def fixture(path: Path, keys: Keys) -> Config:
    text = path.with_suffix(".requests").read_text()
    tokens = {f"TOKEN_{name}": f"Bearer {keys.token(claims)}" for name, claims in TOKENS.items()}
    cases = []
    for line in text.splitlines():
        if line.startswith("#"):
            continue
        request, expected = line.split(" => ")
        listener, method, target, *words = shlex.split(request)
        body = next((word.removeprefix("body=") for word in words if word.startswith("body=")), None)
        pairs = [word.split(":", 1) for word in words if not word.startswith("body=")]
        headers = {name: tokens.get(value, value) for name, value in pairs}
        cases.append(Case(listener, method, target, headers, body, expected))
    return Config(path.name, path.read_text(), cases)


def main() -> None:
    with sandbox(isolated=True) as box:
        comparison = Comparison(box)
        comparison.run_all(fixture(path, comparison.keys) for path in sorted(FIXTURES.glob("*.yaml")))


if __name__ == "__main__":
    main()
