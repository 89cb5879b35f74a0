#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: Tokens from PyJWT and jose against HMAC secrets, PEM keys and certificates, on an agent
# needs: root ip unshare openssl node python:jwt=pip:PyJWT==2.* python:cryptography=pip:cryptography
# needs: node:jose=npm:jose@6
"""Checks `jwks.hmac` and `jwks.pem`. https_proxy.py checks `jwks.discover`."""

import base64
import json

import jwt
from harness.certificates import make_certificate, openssl
from harness.checks import check, check_equal, eventually, passed, until
from harness.client import request
from harness.meshes import Mesh, loopback_nodes
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox

TEXT_SECRET, BINARY_SECRET = b"s" * 64, b"\xff" * 63 + b"\n"
HMAC = {"hmac": [{"secret": "tokens", "key": key} for key in ("text", "binary")]}
KEY_TYPES = {
    "RS256": "RSA",
    "PS512": "RSA",
    "ES256": "EC -pkeyopt ec_paramgen_curve:P-256",
    "ES384": "EC -pkeyopt ec_paramgen_curve:P-384",
    "ES512": "EC -pkeyopt ec_paramgen_curve:P-521",
    "EdDSA": "ED25519",
}
JOSE = """
const [alg, iss, hex] = process.argv.slice(1), bytes = Buffer.from(hex, "hex");
const key = alg.startsWith("HS") ? bytes : require("crypto").createPrivateKey(bytes);
new (require("jose").SignJWT)({ iss }).setProtectedHeader({ alg, kid: "any" }).sign(key).then(console.log);
"""


def secret(text: bytes) -> str:
    values = {"text": text.decode(), "binary": {"base64": base64.b64encode(BINARY_SECRET).decode()}}
    return json.dumps({"kind": "Secret", "name": "tokens", "values": values})


def host(**sources: object) -> str:
    filters = [{"jwt": {"providers": [{"issuer": name, "jwks": jwks} for name, jwks in sources.items()]}}]
    routes = [{"respond": {"status": 200}}]
    return json.dumps({"kind": "VirtualHost", "name": "api", "domains": ["*"], "filters": filters, "routes": routes})


def statuses(node: Node, algorithm: str, issuer: str, key: bytes) -> set[int]:
    """The responses to a token from each library."""
    from_jose = node.host.run("node", "-e", JOSE, algorithm, issuer, key.hex()).strip()
    tokens = [jwt.encode({"iss": issuer}, key, algorithm), from_jose]
    return {request(f"http://{node.ip}:8080/", headers={"authorization": f"Bearer {it}"}).status for it in tokens}


def check_mistakes(box: Sandbox, server: Node) -> None:
    root, key = make_certificate(box, "root")
    leaf, _ = make_certificate(box, "leaf", "DNS:a", ca="root")
    public = openssl(box, "pkey -pubout -in root.key")
    for config, error in [
        (host(a={"pem": key.read_text()}), "is a private key"),
        (host(a={"pem": leaf.read_text() + root.read_text()}), "certificate chain"),
        (host(a={"pem": openssl(box, "pkey -pubout", openssl(box, "genrsa 1024")).decode()}), "1024 bits"),
        (host(a={"pem": public.decode() * 9}), "provide 1 to 8"),
        (host(a={"inline": public.decode()}), "move it to `pem`"),
        (secret(b"short"), "shorter than 32 bytes"),
    ]:
        done = box.attempt("skein", "apply", "-f", "-", *server.connection_flags(), stdin=config)
        check(done.returncode != 0 and error in done.stderr, f"{error}: {done}")
        check(key.read_text().splitlines()[1] not in done.stderr, "an error quotes a private key")
    passed("mistakes are refused")
    server.apply(secret(public))
    eventually("a public key as the secret fails closed", lambda: statuses(server, "HS256", "hmac", b"n" * 64) == {500})
    server.process.wait_for("is PEM")


def main() -> None:
    with sandbox(isolated=True) as box:
        server, agent = loopback_nodes(box, 2)
        Mesh([server], [agent]).init()
        keys = {name: openssl(box, f"genpkey -algorithm {kind}") for name, kind in KEY_TYPES.items()}

        def pem(command: str, *names: str) -> dict[str, str]:
            text = b"".join(openssl(box, command, keys[name]) for name in names).decode()
            return {"pem": "\ufeff" + text.strip().replace("\n", "\r\n")}

        api = host(
            hmac=HMAC,
            spki=pem("pkey -pubout", *keys),
            x509=pem("req -x509 -subj /CN=a -key /dev/stdin", *keys),
            pkcs1=pem("rsa -RSAPublicKey_out", "RS256"),
        )
        listener = '{ kind: Listener, name: api, bind: ":8080", protocol: http }'
        server.apply("\n---\n".join([listener, api, secret(TEXT_SECRET + b"\n")]))
        until("the agent serves", lambda: statuses(agent, "RS256", "pkcs1", keys["RS256"]) == {200})
        for name, key in keys.items():
            for issuer, status in {"spki": 200, "x509": 200, "hmac": 401}.items():
                check_equal(f"{name} for {issuer}", statuses(agent, name, issuer, key), {status})
        for name in ("HS256", "HS384", "HS512"):
            for key, status in {TEXT_SECRET: 200, BINARY_SECRET: 200, b"n" * 64: 401}.items():
                check_equal(name, statuses(agent, name, "hmac", key), {status})
            check_equal(f"{name} for a public key", statuses(agent, name, "spki", TEXT_SECRET), {401})
        passed("every form of key verifies only its own tokens")
        server.apply(secret(b"n" * 64))
        eventually("a new secret ends cached tokens", lambda: statuses(agent, "HS256", "hmac", TEXT_SECRET) == {401})
        agent.stop()
        check_mistakes(box, server)
        server.stop()
        agent.start()
        eventually("the agent restarts alone", lambda: statuses(agent, "HS256", "hmac", b"n" * 64) == {200})


if __name__ == "__main__":
    main()
