#!/usr/bin/env python3
# tier: long
# area: store
# summary: 1,000 logins and 1,000 registrations at once all succeed, beside an `apply`
# needs: ip unshare
# takes: 1m
# alone: a burst uses all cores
"""Each client has its own TLS connection to a mesh made by `skein init`, and sends one request without a retry."""

import http.client
import json
import resource
import ssl
import time
from base64 import b64encode
from collections import Counter

from harness.checks import TIMEOUT_SECONDS, check_equal, passed
from harness.meshes import Mesh, loopback_nodes
from harness.sandbox import Sandbox, sandbox

CLIENTS = 1000
USERS = 10


def burst(mesh: Mesh, what: str, path: str, requests: list[tuple[dict, dict]]) -> list[dict]:
    """Sends every body with its headers, applies a config, and only then reads the responses."""
    tls = ssl.create_default_context(cadata=mesh.server().skein("ca", "export"))
    addresses = (mesh.addresses("client") * CLIENTS)[:CLIENTS]
    clients = [http.client.HTTPSConnection(it, context=tls, timeout=TIMEOUT_SECONDS) for it in addresses]
    for client in clients:
        client.request("GET", "/version")
        client.getresponse().read()
    for client, (body, headers) in zip(clients, requests, strict=True):
        client.request("POST", f"/v3/{path}", json.dumps(body), headers)
    started = time.monotonic()
    mesh.server().apply(f"kind: Cluster\nname: {what}\nendpoints: [127.0.0.1:1]")
    applied = time.monotonic() - started
    responses = [json.load(it.getresponse()) for it in clients]
    check_equal(f"the errors of {what}", Counter(it.get("message") for it in responses), {None: CLIENTS})
    passed(f"{CLIENTS} {what} succeed in {time.monotonic() - started:.2f} s, and `apply` in {applied:.2f} s")
    return responses


def registration(port: int) -> dict:
    address = f"127.0.0.1:{port}"
    fields = {"key": f"/skein/endpoints/default/web/{address}", "value": json.dumps({"address": address})}
    return {name: b64encode(text.encode()).decode() for name, text in fields.items()}


def main(box: Sandbox) -> None:
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    mesh = Mesh(loopback_nodes(box, 3)).init()
    users = [f"app{it}" for it in range(USERS)]
    for user in users:
        mesh.server().skein("user", "add", user, "--new-password-file", box.write("password", f"{user}-secret"))
        mesh.server().skein("user", "grant-role", user, "root")
    logins = [({"name": it, "password": f"{it}-secret"}, {}) for it in users * (CLIENTS // USERS)]
    tokens = [it["token"] for it in burst(mesh, "logins", "auth/authenticate", logins)]
    puts = [(registration(port), {"Authorization": token}) for port, token in enumerate(tokens, 1)]
    burst(mesh, "registrations", "kv/put", puts)
    check_equal("the endpoints", mesh.server().json("get", "/skein/endpoints/", "--prefix")["count"], CLIENTS)


if __name__ == "__main__":
    with sandbox(isolated=True) as box:
        main(box)
