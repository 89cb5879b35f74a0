#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: ETags and redirects of nginx, Apache and MinIO; hashes from htpasswd and OpenSSL; PyJWT and jose; dns_family
# needs: root ip unshare curl openssl node nginx=deb:nginx apache2=apt:apache2-bin htpasswd=apt:apache2-utils
# needs: minio=conda:minio-server python:jwt=pip:PyJWT==2.* python:cryptography=pip:cryptography node:jose=npm:jose@6
"""Checks filters and rewrites against what real servers, tools and libraries produce, in a private network."""

import base64
import json
import ssl
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from harness.certificates import make_certificate
from harness.checks import check, check_equal, passed, until
from harness.client import Response, request
from harness.nodes import DEFAULT_PORTS, LoopbackNode, Node
from harness.sandbox import Sandbox, sandbox

PORTS = {"nginx": 9001, "apache": 9002, "minio": 9003}
DOCUMENT = json.dumps(list(range(500)))
GZIP = {"accept-encoding": "gzip"}
SIGNING = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-utest:password", "-Hx-amz-content-sha256:UNSIGNED-PAYLOAD"]
CONFIG = """
{ kind: Listener, name: http, bind: ":8080", protocol: http }
---
kind: Listener
name: https
bind: ":443"
protocol: http
tls: { certificates: [{ certificate_chain: HOME/shop.pem, private_key: HOME/shop.key }] }
"""
NGINX = """
daemon off; master_process off; pid nginx.pid; events {}
http {
  access_log off;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  default_type application/json;
  server { listen 127.0.0.1:9001; root www; userid on; userid_domain app.test; }
}
"""
APACHE = """
Listen 127.0.0.1:9002
ServerName app.test:9002
UseCanonicalName On
User nobody
Group nogroup
PidFile apache.pid
ErrorLog apache-errors.log
DocumentRoot www
CookieTracking On
CookieDomain .app.test
<Files *.json>
  ForceType application/json
</Files>
"""
JOSE = """
const jose = require("jose");
Promise.all(["RS256", "PS384", "ES256", "ES512", "EdDSA"].map(async (alg) => {
  const [pair, kid] = [await jose.generateKeyPair(alg), `jose-${alg}`];
  const token = await new jose.SignJWT({ sub: "ann" }).setProtectedHeader({ alg, kid }).sign(pair.privateKey);
  return [{ ...(await jose.exportJWK(pair.publicKey)), kid }, token];
})).then((all) => console.log(JSON.stringify(all)));
"""


def start_upstreams(box: Sandbox) -> None:
    """Each serves /files/a.json, on IPv4 only."""
    (box.home / "www/files").mkdir(parents=True)
    # Apache's tag is weak for a file that has just changed.
    box.run("touch", "--date=2020-01-01", box.write("www/files/a.json", DOCUMENT))
    box.start("nginx", "nginx", "-p", box.home, "-e", "stderr", "-c", box.write("nginx.conf", NGINX))
    modules = ["mpm_event", "authz_core", "dir", "usertrack"]
    loads = "".join(f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n" for name in modules)
    box.start("apache", "apache2", "-X", "-d", box.home, "-f", box.write("apache.conf", loads + APACHE))
    settings = {"ROOT_USER": "test", "ROOT_PASSWORD": "password", "UPDATE": "off", "BROWSER": "off"}
    environment = {f"MINIO_{name}": value for name, value in settings.items()}
    box.start("minio", "minio", "server", "--address=127.0.0.1:9003", box.home / "s3", env=environment)

    def put(path: str, body: str) -> bool:
        box.run("curl", "-fsS", "-XPUT", *SIGNING, "--json", body, f"http://127.0.0.1:9003{path}")
        return True

    until("MinIO creates a bucket", lambda: put("/files", ""))
    public = {"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::files/*"}
    put("/files?policy=", json.dumps({"Version": "2012-10-17", "Statement": [public]}))
    put("/files/a.json", DOCUMENT)
    for name, port in PORTS.items():
        until(f"{name} serves", lambda port=port: request(f"http://127.0.0.1:{port}/files/a.json").status == 200)


def apply(node: Node, kind: str, name: str, **fields: object) -> None:
    node.apply(json.dumps({"kind": kind, "name": name, **fields}), "--wait", "--accept-impact")


def set_route(node: Node, **route: object) -> None:
    apply(node, "VirtualHost", "shop", listeners=["http", "https"], domains=["*"], routes=[route])


def send(headers: dict[str, str], method: str = "GET", body: str | None = None) -> Response:
    return request("http://127.0.0.1:8080/files/a.json", method, body, headers=headers)


def check_dns_family(node: Node) -> None:
    set_route(node, to="nginx", retry={"times": 0})
    for family, statuses in [("all", {200, 503}), ("v4_only", {200}), ("v6_preferred", {503}), ("v4_preferred", {200})]:
        apply(node, "Cluster", "nginx", endpoints=["app.test:9001"], balance="round_robin", dns_family=family)
        explained = node.skein("explain", "http://shop.test:8080/")
        check_equal(f"{family} uses IPv6", "[::1]:9001" in explained, 503 in statuses)
        check_equal(family, {send({}).status for _ in range(12)}, statuses)
    passed("dns_family selects the addresses of a name")


def check_entity_tags(node: Node, server: str) -> None:
    set_route(node, to=server, filters=[{"compress": {}}])
    compressed = send(GZIP).headers
    check_equal("the encoding", compressed["content-encoding"], "gzip")
    tag, part = compressed["etag"], {"range": "bytes=10-"}
    outdated = tag.replace('"', '"0', 1)
    for headers, status in [
        ({"if-none-match": tag}, 304),
        ({"if-none-match": outdated}, 200),
        ({"if-match": tag}, 200),
        ({"if-match": outdated}, 412),
        (part | {"if-range": tag}, 200),
        (part | {"if-match": tag}, 412),
        (part | {"if-range": send({}).headers["etag"]}, 206),
    ]:
        response = send(GZIP | headers)
        check_equal(f"{server} with {headers}", response.status, status)
        if status in (200, 304):
            check_equal(f"the tag for {headers}", response.headers["etag"], tag)
    if server == "minio":
        curl = ["curl", "-sS", "--compressed", "-o/dev/null", *SIGNING, "http://127.0.0.1:8080/files/a.json"]
        own = node.host.run(*curl, "-w%header{etag}")
        check_equal("a signed revalidation", node.host.run(*curl, f"-Hif-none-match:{own}", "-w%{http_code}"), "304")
        updates = [send({"if-match": tag}, "PUT", body).status for body in ("[1]", "[2]")]
        check_equal("two updates of one version", updates, [200, 412])
    passed(f"conditional requests to {server} work through compress")


def check_redirects(node: Node, server: str, tls: ssl.SSLContext) -> None:
    for host in [{}, {"host": "other.test"}, {"host_from_endpoint": True}]:
        set_route(node, match={"path_prefix": "/site"}, to=server, rewrite={"path_prefix": "/", "response": {}} | host)
        headers = request("https://127.0.0.1/site/files?a=b", host="shop.test", tls=tls).headers
        check_equal(f"{server} with {host}", headers["location"], "https://shop.test/site/files/?a=b")
        check_equal("the cookie's attributes", headers["set-cookie"].split("; ")[1:], ["path=/site"])
    passed(f"the redirects and cookies of {server} are rewritten")


def check_passwords(box: Sandbox, node: Node) -> None:
    tools = [f"htpasswd -ni {flags} user" for flags in ("", "-2", "-5", "-5 -r 1234", "-B", "-s")]
    tools += [f"openssl passwd -stdin {flag}" for flag in ("-1", "-apr1", "-5", "-6")]
    logins = [(tool, password) for tool in tools for password in ("a", "pä:ß wörd", "x" * 16, "long " * 50)]
    hashes = [box.run(*tool.split(), stdin=f"{password}\n").strip().removeprefix("user:") for tool, password in logins]
    users = "".join(f"u{index}:{text}\r\n" for index, text in enumerate(hashes))
    set_route(node, respond={"status": 200}, filters=[{"basic_auth": {"users": users}}])
    for index, (tool, password) in enumerate(logins):
        for sent, status in [(password, 200), (f"b{password[1:]}", 401)]:
            login = base64.b64encode(f"u{index}:{sent}".encode()).decode()
            check_equal(f"{tool} with {sent!r}", send({"authorization": f"Basic {login}"}).status, status)
    passed(f"{len(logins)} hashes from htpasswd and OpenSSL accept only their passwords")


def pyjwt_tokens() -> list[tuple[dict[str, Any], str]]:
    """Public keys, each with a normal token and with a padded one."""
    found = []
    for name, key in [
        ("RS256", rsa.generate_private_key(65537, 2048)),
        ("ES256", ec.generate_private_key(ec.SECP256R1())),
        ("EdDSA", ed25519.Ed25519PrivateKey.generate()),
    ]:
        algorithm = jwt.algorithms.get_default_algorithms()[name]
        # Removing the private members, as issuers do, leaves `key_ops: [sign]` in an RSA key.
        members = json.loads(algorithm.to_jwk(key)) | {"kid": name}
        public = {member: members[member] for member in members.keys() - {"d", "p", "q", "dp", "dq", "qi"}}
        token = jwt.encode({"sub": "ann"}, key, name, {"kid": name})
        padded = ".".join(part + "=" * (-len(part) % 4) for part in token.split(".")[:2])
        signature = base64.urlsafe_b64encode(algorithm.sign(padded.encode(), key)).decode()
        found += [(public, token), (public, f"{padded}.{signature}")]
    check_equal("key_ops", found[0][0]["key_ops"], ["sign"])
    return found


def check_tokens(box: Sandbox, node: Node) -> None:
    tokens = pyjwt_tokens() + json.loads(box.run("node", "-e", JOSE))
    keys = [key for key, _ in tokens]
    box.write("www/keys.json", json.dumps({"keys": [*keys, keys[0] | {"kid": "wrapping", "key_ops": ["wrapKey"]}]}))
    set_route(node, respond={"status": 200}, filters=[{"jwt": {"jwks": {"url": "http://127.0.0.1:9001/keys.json"}}}])
    node.process.wait_for("(kid `wrapping`)")
    check("its `key_ops`" in node.process.log(), "the log does not name why a key was skipped")
    for _, token in tokens:
        header, _, signature = token.split(".")
        for sent, status in [(token, 200), (f"{header}.e30.{signature}", 401)]:
            check_equal(sent, send({"authorization": f"Bearer {sent}"}).status, status)
    passed(f"{len(tokens)} tokens from PyJWT and jose are verified")


def main() -> None:
    with sandbox(isolated=True) as box:
        box.replace_file("/etc/hosts", "127.0.0.1 localhost app.test\n::1 app.test\n")
        start_upstreams(box)
        certificate, _ = make_certificate(box, "shop", "DNS:shop.test")
        node = LoopbackNode(box, "n1", "127.0.0.1", "--workers=1", ports=DEFAULT_PORTS).start("node").wait_until_ready()
        node.apply(CONFIG.replace("HOME", str(box.home)))
        for server, port in PORTS.items():
            apply(node, "Cluster", server, endpoints=[f"app.test:{port}"], dns_family="v4_only")
            check_entity_tags(node, server)
        for server in ("nginx", "apache"):
            check_redirects(node, server, ssl.create_default_context(cafile=certificate))
        check_passwords(box, node)
        check_tokens(box, node)
        check_dns_family(node)


if __name__ == "__main__":
    main()
