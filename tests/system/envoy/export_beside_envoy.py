#!/usr/bin/env python3
# tier: ci
# area: proxy xds
# summary: Envoy accepts every example, and behaves like Skein with an export and by xDS
# needs: ip unshare envoy openssl
"""Checks Skein's translation to Envoy's config against a real Envoy.

Envoy must accept the export of every file in config-examples. Then fixtures/export.yaml is served by Skein, by an Envoy
with the export and by one that gets it by xDS. Each request must get the expected status, and look alike to the client
and the upstream. Finally, a route that comes with TLS must not reach an open plaintext connection.
"""

import base64
import http.client
import json
import re
import shutil
import ssl
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from string import Template

from harness.addresses import Ports
from harness.certificates import base64url, make_certificate, make_jwt, openssl
from harness.checks import TIMEOUT_SECONDS, check, until
from harness.envoy import envoy_rejection, start_envoy
from harness.meshes import single_node
from harness.paths import ROOT
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream

# Whether each of these listeners trusts the client as a proxy.
FORWARDING = {"trusting": True, "counting": True, "distrusting": False, "keeping": False}
LISTENERS = ["edge", "mutual", "ports", "tcp", "denied", "passthrough", "proxied", "untrusted", *FORWARDING]
CLOSED = 0
CERTIFICATES = {
    "server": "DNS:server.test,IP:127.0.0.1",
    "other": "DNS:other.test",
    "member": "URI:spiffe://mesh/shop,DNS:shop.mesh.test",
    "impostor": "URI:spiffe://else/shop.mesh.test",
}


@dataclass
class Case:
    status: int
    request: str
    headers: dict[str, str] = field(default_factory=dict)
    listener: str = "edge"
    body: bytes | None = None
    server_name: str | None = None
    certificate: str | None = None
    # The client's address in a PROXY header.
    source: str | None = None
    # Envoy cannot express the protection, and must respond with this status.
    refusal: int | None = None


def routing_cases() -> Iterator[Case]:
    forwarded = "/ /exact /exact/ /api /api/ /api/x?y=1 /apis /old /old/x /whole?a=b /u/7/f/a/b /re/12 /re/x"
    forwarded += " /query?q=a+b/c /query?q=a%20b%2fc /query?q=ab /guarded?x=1 /hello /header /shop.Cart/Add /x/../api/y"
    forwarded += " /weighted /v2 /any /backup /flaky /by-sni /by-address /by-host/good /pinned"
    for target in forwarded.split():
        yield Case(200, f"GET routing.test{target}")
    for status, targets in {
        308: "/moved/x?y=1",
        400: "/guarded?debug /guarded?%64ebug /a%2Fb",
        503: "/v3 /wrong-name /wrong-address /by-host /wrong-pin",
        504: "/slow",
    }.items():
        yield from (Case(status, f"GET routing.test{target}") for target in targets.split())
    yield Case(404, "GET unknown.test/")
    yield Case(200, "GET A.b.Routing.test:81/")
    yield Case(200, "POST routing.test/exact")
    yield Case(503, "POST routing.test/flaky")
    yield Case(200, "POST routing.test/small", body=b"x" * 16)
    yield Case(413, "POST routing.test/small", body=b"x" * 17)
    yield from (Case(200, "GET routing.test/header", {"x-v": value}) for value in ["ab", "ba"])
    yield Case(200, "GET routing.test/edit", {"x-source": "1", "x-default": "own"})
    forged = "x-copy x-level x_level x-internal-id x_internal-id x_forwarded_for x-forwarded-client-cert x_unrelated"
    forged += " x-skein-caller x_envoy_original_path"
    yield Case(200, "GET routing.test/edit", dict.fromkeys(forged.split(), "forged"))
    yield Case(200, "GET routing.test/", {"x-forwarded-for": "192.0.2.1", "x-forwarded-proto": "https"})
    for host in ["shop.test", "shop.test:8443", "shop.test:1", "a.shop.test", "a.shop.test:8443"]:
        yield Case(200, f"GET {host}/", listener="ports")
    yield Case(200, "CONNECT shop.test:443", listener="ports")


def bypass_cases() -> Iterator[Case]:
    """Spellings of hosts and paths that Envoy, left to itself, reads differently."""
    for host in ["other.test", "other.test:1", "other.test:82", "public.internal.test:1", "[::1]", "[::1]:1"]:
        yield Case(200, f"GET {host}/", listener="ports")
    for host in ["a.internal.test", "a.internal.test:82", "admin.test:1", "closed.test:82", "open.test:81"]:
        yield Case(403, f"GET {host}/", listener="ports")
    misdirected = "a.internal.test:1 A.Internal.test.:1 admin.test:82 vault.test:81 closed.test: open.test:081"
    yield from (Case(403, f"GET {host}/", listener="ports", refusal=404) for host in misdirected.split())
    yield Case(CLOSED, "CONNECT a.internal.test:443", listener="ports")
    for path in ["/caf%C3%A9", "/caf%c3%a9/x", "/%c3%A4/1", "/%c3%b6x"]:
        yield Case(403, f"GET routing.test{path}")
    yield Case(403, "GET filters.test/%c3%a9")
    for path in ["/caf%c3%a9s", "/%c3%bc/x", "/dl-a.tar.gz?from=..", "/join-a-b.txt"]:
        yield Case(200, f"GET routing.test{path}")
    for path in ["/dl-../secret", "/dl-%2e%2E/secret", "/join-.-./secret"]:
        yield Case(500, f"GET routing.test{path}", refusal=400)


def filter_cases(sign: Callable[[dict[str, object]], str]) -> Iterator[Case]:
    def bearer(**claims: object) -> dict[str, str]:
        return {"authorization": f"Bearer {sign({'iss': 'issuer', 'sub': 'ann', **claims})}"}

    yield Case(403, "GET routing.test/", {"x-blocked": "1"})
    yield Case(200, "GET routing.test/unblocked", {"x-blocked": "1"})
    forged = {"x-user-name": "root", "x_user-name": "root"}
    upgrade = {"connection": "upgrade", "upgrade": "websocket"}
    admin = {"realm": {"roles": ["user", "admin"]}, "level": 3, "scope": "read write"}
    good, bad = (sign({"iss": "issuer"}) + suffix for suffix in ["", "A"])
    preflight = {"origin": "https://a.app.test", "access-control-request-method": "GET"}
    for status, line, headers in [
        (401, "GET /", {}),
        (401, "GET /", upgrade),
        (401, "GET /", bearer(iss="other")),
        (401, "GET /", bearer(exp=1)),
        (200, "GET /", bearer() | forged | {"origin": "https://a.app.test"}),
        (200, "GET /open", forged | {"origin": "https://app.test.evil"}),
        (200, "OPTIONS /", preflight),
        (200, "GET /admin", bearer(**admin)),
        (403, "GET /admin", bearer(**admin | {"level": 2})),
        (403, "GET /admin", bearer()),
        (200, "GET /staff", bearer(groups=["staff"], _claim_names={"roles": "src1"})),
        (200, "GET /staff", bearer(roles=["host"], _claim_names={"groups": "src1"})),
        (403, "GET /staff", bearer(groups=["guests"], _claim_names={"roles": "src1"})),
        (403, "GET /staff", bearer(_claim_names={"groups": "src1"})),
        (403, "GET /staff", bearer(hasgroups=True)),
        (200, "GET /optional", {}),
        (200, "GET /optional", bearer()),
        (401, "GET /optional", bearer(iss="other")),
        (401, "GET /optional", {"authorization": bearer()["authorization"][:-8]}),
        *((200, "GET /forward", {"authorization": value}) for value in [f"Bearer {good}", f"bearer {good}", "Basic a"]),
        *((401, "GET /forward", {"authorization": f"{word}{bad}"}) for word in ["bearer ", "BEARER ", "Bearer\t"]),
        (401, "GET /forward", {"authorization": f"Bearer {good} {bad}"}),
        (401, "GET /forward", {"authorization": f"Bearer {good}", "Authorization": f"Bearer {bad}"}),
        (401, "GET /forward", {"x-token": good, "X-Token": bad}),
        (200, "GET /forward", {"cookie": f"as=1; s={good}; sa=s"}),
        *((401, "GET /forward", {"cookie": value}) for value in [f"s={good}; a=\xff; s={bad}", f"s ={bad}"]),
        (200, f"GET /forward?at=1&t={good}&ta=t", {}),
        *((401, f"GET /forward?{query}", {}) for query in [f"t={good}&t={bad}", f"t={good}&a&%74={bad}"]),
        (200, "GET /limited", bearer()),
        (429, "GET /limited", bearer()),
        (200, "GET /limited", bearer(sub="bob")),
    ]:
        yield Case(status, line.replace(" ", " tokens.test"), headers)
    for status, line, headers in [
        (401, "GET /basic", {}),
        (401, "GET /basic", {"authorization": "Basic " + base64.b64encode(b"ann:wrong").decode()}),
        (200, "GET /basic", forged | {"authorization": "Basic " + base64.b64encode(b"ann:password").decode()}),
        (403, "GET /checked", {}),
        (200, "GET /checked", {"x-pass": "1", "x-auth-role": "root", "x_auth_user": "root"}),
        (200, "GET /described", {"x-pass": "1"}),
        (200, "GET /described", {"x-pass": "1"} | {f"x-forwarded-{name}": "192.0.2.1" for name in ["for", "host"]}),
        (200, "GET /described", {"x-pass": "1", "x_forwarded_for": "192.0.2.1"}),
        (200, "GET /url", {"x-pass": "1"}),
        (403, "GET /grpc", {}),
        (403, "GET /unreachable", {}),
        (200, "GET /once", {}),
        (429, "GET /once", {}),
        *((200, "GET /each", {"x-key": key}) for key in "ab"),
        (429, "GET /each", {"x-key": "a"}),
        (200, "GET /each", {}),
        (429, "GET /each", {}),
        (200, "GET /dry", {}),
        (403, "GET /none", {}),
        (200, "GET /text", {"accept-encoding": "gzip"}),
        *((403, f"GET {path}", {}) for path in "/private /private/x?y //private /%70rivate /a/../private".split()),
        (200, "PUT /private", {}),
        (200, "GET /privateer", {}),
        (418, "GET /chaos?x", {}),
    ]:
        yield Case(status, line.replace(" ", " filters.test"), headers)
    yield Case(200, "GET filters.test/key", {"x-api-key": "key"}, refusal=503)
    yield Case(200, "GET filters.test/shared-url", {"x-pass": "1"}, refusal=503)


def forwarding_cases() -> Iterator[Case]:
    names = "x-forwarded-host x-forwarded-user x-forwarded-client x-forwarded-uri x-real-ip x_real-ip x-forwarded.host"
    names += " true-client-ip x-original-url x-real-ips"
    sent = dict.fromkeys(names.split(), "sent") | {"x-forwarded-proto": "https"}
    sent["x-forwarded-for"] = "198.51.100.1, 192.0.2.1, 10.0.0.1"
    for listener, is_trusted in FORWARDING.items():
        yield Case(200, "GET any/", {}, listener)
        yield Case(200, "GET any/", sent, listener)
        yield Case(200 if is_trusted else 403, "GET any/office", sent, listener)
        yield Case(403, "GET any/office", {"x-forwarded-for": "192.0.2.1, 198.51.100.1, 10.0.0.1"}, listener)


def connection_cases() -> Iterator[Case]:
    for certificate, allowed in {None: "", "impostor": "/any", "member": "/any /uri /dns"}.items():
        for path in ["/any", "/uri", "/dns", "/office"]:
            status = 200 if path in allowed.split() else 403
            yield Case(status, f"GET server.test{path}", {}, "mutual", None, "server.test", certificate)
    for status, hops in {200: "192.0.2.1", 403: "192.0.2.1, 198.51.100.1"}.items():
        yield Case(status, "GET server.test/office", {"x-forwarded-for": hops}, "mutual", server_name="server.test")
    yield Case(200, "GET any/", listener="tcp")
    yield Case(CLOSED, "GET any/", listener="denied")
    yield Case(200, "GET any/", listener="passthrough", server_name="server.test")
    yield Case(CLOSED, "GET any/", listener="passthrough", server_name="server.example")
    yield Case(200, "GET any/", listener="proxied", source="192.0.2.1")
    yield Case(CLOSED, "GET any/", listener="proxied", source="198.51.100.1")
    yield Case(CLOSED, "GET any/", listener="untrusted", source="192.0.2.1")


class Keys:
    """A CA with the certificates of CERTIFICATES, and a key that signs tokens."""

    def __init__(self, box: Sandbox) -> None:
        self.box, self.directory = box, box.home
        make_certificate(box, "ca")
        for name, names in CERTIFICATES.items():
            make_certificate(box, name, names, ca="ca")
        openssl(box, "genpkey -algorithm ed25519 -out token.key")
        public = openssl(box, "pkey -in token.key -pubout -outform DER")[-32:]
        self.key_set = json.dumps({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": base64url(public)}]})

    def sign(self, claims: dict[str, object]) -> str:
        def signature(text: str) -> bytes:
            self.box.write("token", text)
            return openssl(self.box, "pkeyutl -sign -rawin -inkey token.key -in token")

        return make_jwt("EdDSA", claims, signature)

    def context(self, purpose: ssl.Purpose, name: str | None) -> ssl.SSLContext:
        context = ssl.create_default_context(purpose, cafile=self.directory / "ca.pem")
        if name:
            context.load_cert_chain(self.directory / f"{name}.pem", self.directory / f"{name}.key")
        return context


class Application(Handler):
    """Describes each request in its response. It is also the key server and the authorization service."""

    attempts: Counter[tuple[str, str]] = Counter()

    def do_GET(self) -> None:
        self.read_body()
        case = self.server.name, self.headers.get("x-case", "")
        self.attempts[case] += 1
        headers = {"content-type": "text/plain"}
        seen = compared(self.headers.items(), ("x-", "x_", "host", "authorization"))
        status, body = 200, f"{self.server.name} got {self.command} {self.path} {seen}"
        if self.path == "/keys":
            body = self.server.state.key_set
        elif self.path.startswith("/check/"):
            status, body = 200 if "x-pass" in self.headers else 403, ""
            forwarded = compared(self.headers.items(), ("x-forwarded-", "x_forwarded_"))
            headers |= {"x-auth-user": "ann", "x-auth-saw": str(forwarded)}
        elif self.path == "/flaky" and self.attempts[case] < 3:
            status = 503
        elif self.path.startswith("/slow"):
            self.rfile.read(1)
        self.respond(status, body, headers)

    do_POST = do_PUT = do_OPTIONS = do_GET


def start_upstream(name: str, keys: Keys) -> Upstream:
    tls = keys.context(ssl.Purpose.CLIENT_AUTH, name) if name in CERTIFICATES else None
    return Upstream(name, handler=Application, state=keys, tls=tls)


def compared(headers: list[tuple[str, str]], prefixes: tuple[str, ...]) -> dict[str, str]:
    values: dict[str, list[str]] = {}
    for name, value in headers:
        if name.lower().startswith(prefixes) and name.lower() not in ["x-case", "x-request-id"]:
            values.setdefault(name.lower(), []).extend(part.strip() for part in value.split(","))
    return {name: ",".join(parts) for name, parts in sorted(values.items())}


def send(case: Case, address: tuple[str, int], label: str, keys: Keys) -> tuple[int, str]:
    """The status, and what else the client sees."""
    method, url = case.request.split()
    host, slash, path = url.partition("/")
    # Envoy does not put 127.0.0.1 in x-forwarded-for.
    connection = http.client.HTTPConnection(*address, timeout=TIMEOUT_SECONDS, source_address=("127.0.0.3", 0))
    try:
        connection.connect()
        if case.source:
            connection.sock.sendall(f"PROXY TCP4 {case.source} 127.0.0.1 1 2\r\n".encode())
        if case.server_name:
            context = keys.context(ssl.Purpose.SERVER_AUTH, case.certificate)
            connection.sock = context.wrap_socket(connection.sock, server_hostname=case.server_name)
        if method == "CONNECT":
            connection.sock.sendall(f"CONNECT {host} HTTP/1.1\r\nhost: {host}\r\n\r\n".encode())
            if b" 200 " not in connection.sock.recv(4096):
                return CLOSED, ""
            method, slash = "GET", "/"
        connection.request(method, slash + path, case.body, {"host": host, "x-case": label, **case.headers})
        response = connection.getresponse()
        body = response.read()
    except (ConnectionError, ssl.SSLError, http.client.HTTPException):
        return CLOSED, ""
    finally:
        connection.close()
    if response.status >= 400:
        return response.status, ""
    # Envoy applies no header edits to its responses to preflight requests.
    edited = () if method == "OPTIONS" else ("x-",)
    headers = compared(response.getheaders(), (*edited, "location", "access-control-allow-origin", "content-encoding"))
    return response.status, f"{headers} {'' if 'content-encoding' in headers or response.status != 200 else body!r}"


def export(box: Sandbox, config: str, proxy_ip: str) -> Path:
    flags = ["--include-secrets", "--allow-partial", "--label", "tier=edge", "--proxy-ip", proxy_ip]
    return box.write("export.yaml", box.skein("export", "envoy", "-f", box.write("source.yaml", config), *flags))


def check_examples(box: Sandbox) -> Iterator[str]:
    work = box.home
    examples = [path for path in sorted(ROOT.glob("config-examples/**/*.yaml")) if "kind:" in path.read_text()]
    for example in examples:
        text = example.read_text().replace("/var/log/skein", str(work))
        for name, extension in re.findall(r"/etc/skein/([\w.-]+)\.(pem|key)", text):
            shutil.copy(work / f"server.{extension}", work / f"example-{name}.{extension}")
        text = text.replace("/etc/skein/", f"{work}/example-")
        # Otherwise the listener would be left out, and with it the routes.
        text = text.replace("strict_sni: true", "strict_sni: false")
        if "kind: Listener" not in text:
            text += "\n---\n{ kind: Listener, name: edge, bind: ':8080', protocol: http }\n"
        if rejection := envoy_rejection(box, export(box, text, "127.0.0.1")):
            yield f"Envoy rejects the export of {example.name}: {rejection}"
    print(f"exported {len(examples)} examples")


def check_open_connection(address: tuple[str, int], keys: Keys, apply: Callable[[str], object]) -> Iterator[str]:
    """Envoy keeps the connections of a replaced listener while it drains them."""
    plaintext = http.client.HTTPConnection(*address, timeout=TIMEOUT_SECONDS)
    plaintext.request("GET", "/", headers={"host": "server.test"})
    plaintext.getresponse().read()
    listener = "kind: Listener, name: ports, nodes: [member], protocol: http, tls: { certificates: [server] }"
    host = "kind: VirtualHost, name: tls-only, listeners: [ports], domains: [server.test]"
    apply(f"{{ {listener}, bind: '{address[0]}:{address[1]}' }}\n---\n{{ {host}, routes: [respond: {{status: 202}}] }}")
    secure = Case(202, "GET server.test/", server_name="server.test")
    until("Envoy has the listener with TLS", lambda: send(secure, address, "", keys)[0] == 202)
    plaintext.request("GET", "/", headers={"host": "server.test"})
    if plaintext.getresponse().status == 202:
        yield "a plaintext connection got the route of a listener with TLS"


def check_requests(box: Sandbox, keys: Keys) -> Iterator[str]:
    work = box.home
    upstreams = {name: start_upstream(name, keys).port for name in ["a", "b", "server", "other"]}
    ports = {name: Ports()[name] for name in [*LISTENERS, "down", "xds"]}
    files = {"CHAIN": "server.pem", "KEY": "server.key"}
    values = {name: json.dumps((work / file).read_text()) for name, file in files.items()}
    values["PIN"] = openssl(box, "x509 -noout -fingerprint -sha256 -in other.pem").decode().split("=")[1].strip()
    template = Template((ROOT / "tests/system/envoy/fixtures/export.yaml").read_text())
    config = template.safe_substitute(ports | upstreams, DIR=work, KEY_SET=keys.key_set, **values)

    tls = [f"--xds-cert-file={work}/server.pem", f"--xds-key-file={work}/server.key"]
    tls += [f"--xds-trusted-ca-file={work}/ca.pem"]
    node = single_node(box, "--workers=1", f"--xds-addr=127.0.0.1:{ports['xds']}", *tls)

    def apply(documents: str) -> None:
        node.apply(documents, "--wait")

    apply(config)
    cases = [*routing_cases(), *bypass_cases(), *filter_cases(keys.sign), *forwarding_cases(), *connection_cases()]

    def send_all(proxy: str, ip: str) -> list[tuple[int, str]]:
        return [send(case, (ip, ports[case.listener]), f"{proxy}-{index}", keys) for index, case in enumerate(cases)]

    expected = send_all("skein", "127.0.0.1")
    envoy = start_envoy(box, "export", export(box, config, "127.0.0.2"))
    results = {"export": send_all("export", "127.0.0.2")}
    envoy.kill()

    # The client's name is the Common Name of its certificate.
    moved_to_envoy = config.replace('bind: ":', 'nodes: [member]\nbind: "127.0.0.4:')
    node.apply(moved_to_envoy, "--wait", "--accept-impact")
    shutil.copy(work / "member.pem", work / "cert.pem")
    shutil.copy(work / "member.key", work / "key.pem")
    bootstrap = node.skein("xds", "bootstrap", f"--credentials-dir={work}", "--timeout=60s")
    start_envoy(box, "xds", box.write("xds.yaml", bootstrap))
    results["xds"] = send_all("xds", "127.0.0.4")
    yield from check_open_connection(("127.0.0.4", ports["ports"]), keys, apply)

    for source, responses in results.items():
        for case, own, theirs in zip(cases, expected, responses, strict=True):
            if own[0] != case.status or theirs != ((case.refusal, "") if case.refusal else own):
                yield f"{case}\n  Skein: {own}\n  Envoy ({source}): {theirs}"
    print(f"compared {len(cases)} requests")


def main() -> None:
    with sandbox(isolated=True) as box:
        keys = Keys(box)
        problems = [*check_examples(box), *check_requests(box, keys)]
        check(not problems, "\n".join(problems))


if __name__ == "__main__":
    main()
