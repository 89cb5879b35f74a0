"""The upstreams, provider, files and credentials of the sites. A mutation replaces `$NAME` with `$NAME_2`."""

import base64
import gzip
import hmac
import json
import re
import socketserver
import ssl
import threading
import time
from hashlib import sha1, sha256
from string import Template
from typing import Any
from urllib.parse import parse_qsl

from harness.certificates import base64url, make_certificate, make_jwt, openssl
from harness.hosts import Host
from harness.upstreams import Handler, Upstream
from schema import Tree

CALLER_PORT = 8949
FALLBACK = "the application shell"
# RFC 8017, section 9.2.
SHA256_DIGEST_INFO = bytes.fromhex("3031300d060960864801650304020105000420")
MODULE = """(module
  (memory (export "memory") 1)
  (func (export "proxy_abi_version_0_2_1"))
  (func (export "malloc") (param i32) (result i32) i32.const 1024)
  (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32) {} i32.const 0))"""

# What the upstreams have received during the current request.
received: list[str] = []


class App(Handler):
    """Responds with the status in `x-status`. As `authz` it wants a ticket, and as `sink` it records nothing."""

    def parse_request(self) -> bool:
        self.is_proxied = getattr(self, "is_proxied", False)
        if self.raw_requestline.startswith(b"PROXY "):
            self.raw_requestline, self.is_proxied = self.rfile.readline(), True
        return super().parse_request()

    def do_GET(self) -> None:
        name, status = self.server.name, int(self.headers["x-status"] or 200)
        size = self.headers["content-length"]
        body = self.rfile.read(int(size)) if size else self.read_body()
        if name == "authz" and self.headers["x-ticket"] != "valid":
            status = 401
        if name != "sink" and "x-case" in self.headers:
            peer = isinstance(self.connection, ssl.SSLSocket) and self.connection.getpeercert()
            lines = [f"{self.server.port} {self.requestline}", f"status: {status}", f"body: {len(body)}"]
            lines += [f"PROXY: {self.is_proxied}", f"peer: {peer and peer['subject']}"]
            received.extend(f"{name} {it}" for it in lines + [": ".join(it) for it in self.headers.items()])
        headers = {"content-type": "application/json", "X-Powered-By": name, "x-user": "ann"}
        self.respond(status, json.dumps(list(range(100))), headers | {"location": "http://inner.test/in/next"})

    do_POST = do_DELETE = do_OPTIONS = do_GET


class Echo(socketserver.DatagramRequestHandler):
    def handle(self) -> None:
        self.wfile.write(str(self.server.server_address).encode())


class SigningKey:
    def __init__(self, host: Host) -> None:
        private = openssl(host, "genrsa 2048")
        self.pem = openssl(host, "rsa -pubout", private).decode()
        text = openssl(host, "rsa -text -noout", private).decode()
        self._modulus, self._exponent = (
            int(re.sub(r"\W", "", re.search(rf"{it}:\n((?: .*\n)+)", text)[1]), 16)
            for it in ("modulus", "privateExponent")
        )
        self.jwks = {"keys": [{"kty": "RSA", "e": "AQAB", "n": base64url(self._modulus.to_bytes(256, "big"))}]}

    def token(self, claims: Tree) -> str:
        def sign(text: str) -> bytes:
            padded = b"\1" + (b"\0" + SHA256_DIGEST_INFO + sha256(text.encode()).digest()).rjust(254, b"\xff")
            return pow(int.from_bytes(padded, "big"), self._exponent, self._modulus).to_bytes(256, "big")

        return make_jwt("RS256", claims, sign)


class Provider(Handler):
    """An OpenID provider whose authorization code is the login's nonce."""

    def do_GET(self) -> None:
        issuer = f"https://{self.server.address}"
        discovery = {f"{it}_endpoint": f"{issuer}/{it}" for it in ("authorization", "token", "userinfo")}
        pages = {"/keys": self.server.state.jwks, "/userinfo": {"sub": "ann", "email": "ann@site.test"}}
        self._json(200, pages.get(self.path, discovery | {"issuer": issuer, "jwks_uri": f"{issuer}/keys"}))

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.read_body()))
        if self.headers["authorization"] != _basic("app:client-secret"):
            return self._json(401, {"error": "invalid_client"})
        token = self.server.state.token(_claims(f"https://{self.server.address}") | {"nonce": form.get("code")})
        self._json(200, {"id_token": token, "access_token": "access", "token_type": "Bearer", "expires_in": 7200})

    def _json(self, status: int, body: Tree) -> None:
        self.respond(status, json.dumps(body), {"content-type": "application/json"})


def start(host: Host) -> Tree:
    """Returns the variables."""
    soon = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 3600))
    variables = {"caller": CALLER_PORT, "log": str(host.home / "proxy.log"), "soon": soon, "soon_2": f"2020{soon[4:]}"}
    for suffix in ("", "_2"):
        values = _certificates(host, suffix) | _servers(host, suffix) | _files(host, suffix)
        variables |= {name + suffix: value for name, value in values.items()}
    return variables


def substitute(value: Any, variables: Tree) -> Any:
    if isinstance(value, dict):
        return {key: substitute(it, variables) for key, it in value.items()}
    if isinstance(value, list):
        return [substitute(it, variables) for it in value]
    if isinstance(value, str) and "$" in value:
        return variables.get(value[1:]) or Template(value).safe_substitute(variables)
    return value


def _certificates(host: Host, suffix: str) -> Tree:
    ca, _ = make_certificate(host, f"ca{suffix}")
    chain, key = make_certificate(host, f"site{suffix}", "DNS:site.test,IP:127.0.0.1", ca=ca.stem)
    for name in ("partner", "guest"):
        make_certificate(host, name + suffix, f"DNS:{name}.test", ca=ca.stem)
    values = {"pin": sha256(ssl.PEM_cert_to_DER_cert(chain.read_text())).hexdigest()}
    for name, path in {"ca": ca, "chain": chain, "key": key}.items():
        values |= {name: path.read_text(), f"{name}_file": str(path)}
    return values


def _servers(host: Host, suffix: str) -> Tree:
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=host.home / "ca.pem")
    tls.load_cert_chain(host.home / "site.pem", host.home / "site.key")
    tls.verify_mode = ssl.CERT_OPTIONAL
    udp = socketserver.UDPServer(("127.0.0.1", 0), Echo)
    threading.Thread(target=udp.serve_forever, daemon=True).start()
    values = {"udp": f"127.0.0.1:{udp.server_address[1]}"}
    for name in ("app", "authz", "sink"):
        server = Upstream(name, handler=App, tls=tls, is_tls_optional=True)
        values |= {name: server.address, f"{name}_port": server.port, f"{name}_url": f"https://{server.address}/v1"}
    values["authz_url"] = f"http://{values['authz']}/check"
    key = SigningKey(host)
    issuer = f"https://{Upstream(handler=Provider, state=key, tls=tls).address}"
    return values | {"issuer": issuer, "jwks_url": f"{issuer}/keys"} | _credentials(key, issuer, suffix)


def _credentials(key: SigningKey, issuer: str, suffix: str) -> Tree:
    claims, password = _claims(issuer), f"password{suffix}".encode()
    secret = sha256(password).hexdigest()
    return {
        "jwks": json.dumps(key.jwks),
        "public_key": key.pem,
        "secret": secret,
        "token": key.token(claims),
        "token_inline": key.token(claims | {"iss": "inline"}),
        "token_pem": key.token(claims | {"iss": "pem"}),
        "token_hmac": make_jwt("HS256", _claims("hmac"), lambda it: hmac.digest(secret.encode(), it.encode(), sha256)),
        "token_foreign": key.token(claims | {"aud": "other"}),
        "token_guest": key.token(claims | {"sub": "guest"}),
        "token_eternal": key.token({name: it for name, it in claims.items() if name != "exp"}),
        "basic": _basic(f"ann:{password.decode()}"),
        "password_hash": "{SHA}" + base64.b64encode(sha1(password).digest()).decode(),
        "key_hash": f"sha256:{secret}",
    }


def _files(host: Host, suffix: str) -> Tree:
    """The second directory has only some files of the first, and the second module traps."""
    root = host.home / f"www/release{suffix}"
    (root / "docs").mkdir(parents=True)
    (root / "index.html").write_text(FALLBACK)
    for name in () if suffix else ("app.js", "about.html", "error.html", "docs/start.md"):
        (root / name).write_text(name)
        (root / f"{name}.gz").write_bytes(gzip.compress(name.encode()))
    source = host.write("module.wat", MODULE.format("unreachable" if suffix else "nop"))
    host.run("wat2wasm", source, "-o", f"module{suffix}.wasm")
    module = (host.home / f"module{suffix}.wasm").read_bytes()
    return {"root": str(root), "module": sha256(module).hexdigest(), "module_size": f"{len(module)}B"}


def _claims(issuer: str) -> Tree:
    return {"iss": issuer, "aud": "app", "sub": "ann", "iat": int(time.time()), "exp": int(time.time()) + 7200}


def _basic(credentials: str) -> str:
    return f"Basic {base64.b64encode(credentials.encode()).decode()}"
