#!/usr/bin/env python3
# tier: ci
# area: tls services
# summary: Calls between four machines: a packet capture, forged identities, and a failure during a CA rotation
# needs: root ip unshare nsenter setpriv curl tcpdump redis-server redis-cli
# takes: 1m
"""Runs services on four machines, and checks their encryption, their identities and their availability.

Three servers and an agent each get a network namespace on one bridge. Fails if a capture of the bridge holds plain
text, if a caller gets an identity that is not its own, or if a call from a surviving node fails while a machine dies
and certificates rotate.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

from harness.checks import TIMEOUT_SECONDS, check, eventually, passed
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox

ECHO = (sys.executable, Path(__file__).with_name("echo.py"))
SECRET = "confidential-4f1c9a"
CONTROL = "unencrypted-7be203"
URL = f"http://api.skein/v1/{SECRET}"
CURL = ("curl", "--disable", "--silent", "--max-time", "20", "--write-out", "\n%{http_code}")
NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")

CONFIG = """
{ kind: Service, name: api }
---
{ kind: Service, name: web }
---
{ kind: Service, name: batch, user: 65534 }
---
{ kind: Service, name: cache, protocol: tcp, ports: [6379], nodes: [m9] }
---
{ kind: Authorization, name: api, service: api, allow: [{ from: [web], methods: [GET], path_prefix: /v1 }] }
---
{ kind: Authorization, name: cache, service: cache, allow: [{ from: [web] }] }
"""


def expect(machine: Machine, status: int, *command: str) -> str:
    """Runs a command that ends in CURL, and returns the response's body."""
    done = machine.attempt(*command)
    body, _, actual = done.stdout.rpartition("\n")
    check(actual == str(status), f"{' '.join(command)!r} on {machine.name}: {actual} {body} {done.stderr}")
    return body


def service_certificates(machine: Machine) -> set[str]:
    saved = (machine.home / "skein-data/credentials/services.pem").read_text()
    return set(re.findall(r"BEGIN CERTIFICATE-+([^-]+)", saved))


def as_service(name: str) -> tuple[str, ...]:
    return ("skein", "run", name, "--")


def start_api(machine: Machine) -> None:
    machine.start("api", "skein", "run", "api", "--port", "8000", "--", *ECHO, "serve", "127.0.0.1")


def check_identities(caller: Machine) -> None:
    web = (*as_service("web"), *CURL)
    eventually("web calls api on another machine", lambda: json.loads(expect(caller, 200, *web, URL))["node"] == "m2")
    domain = caller.json("ca", "status")["trust_domain"]
    web_id = f"spiffe://{domain}/ns/default/service/web"

    def forging(identity: str) -> list[str]:
        headers = [f"{name}: {identity}" for name in ("x-skein-caller", "X_Skein_Caller")]
        headers += [f"x-forwarded-client-cert: URI={identity}", "connection: x-skein-caller"]
        return [argument for header in headers for argument in ("--header", header)]

    received = json.loads(expect(caller, 200, *web, *forging("spiffe://forged"), URL))["headers"]
    check(f"x-skein-caller: {web_id}" in received and "forged" not in str(received), f"api received {received}")
    expect(caller, 403, *as_service("api"), *CURL, *forging(web_id), URL)
    expect(caller, 403, *web, "http://api.skein/admin")
    passed("a forged header reaches neither the policy nor the application")

    proxy = caller.attempt(*as_service("web"), "printenv", "http_proxy").stdout.strip()
    for route in (("--proxy", proxy), ("--noproxy", "*")):
        expect(caller, 403, *CURL, *route, *forging(web_id), URL)
    passed("a process without an identity is refused, through the proxy and through DNS")

    refused = caller.attempt(*NOBODY, *as_service("web"), "true")
    check(refused.returncode != 0 and "may not run" in refused.stderr, f"another user ran web: {refused.stderr}")
    expect(caller, 403, *NOBODY, *CURL, "--proxy", proxy, *forging(web_id), URL)
    denial = expect(caller, 403, *NOBODY, *as_service("batch"), *CURL, URL)
    check("batch" in denial, f"the denial does not name the caller: {denial}")
    passed("another Unix user can run only its own service")


def check_service_port(caller: Machine, instance: Machine) -> None:
    for scheme in ("http", "https"):
        direct = f"{scheme}://{instance.address}:7948/v1"
        done = caller.attempt(*CURL, "--insecure", "--http2-prior-knowledge", direct)
        check(done.stdout == "\n000", f"the service port responded without a certificate: {done.stdout}")
        # 7 is a refused connection.
        check(done.returncode != 7, "the service port is not open")
    passed("the service port refuses a client without a certificate")


def redis(machine: Machine, service: str, *command: str) -> str:
    return machine.attempt(*as_service(service), "redis-cli", "-h", "cache.skein", *command).stdout.strip()


def check_redis(caller: Machine) -> None:
    eventually("Redis is reached through DNS", lambda: redis(caller, "web", "set", "key", SECRET) == "OK")
    check(redis(caller, "web", "get", "key") == SECRET, "Redis lost the value")
    check(redis(caller, "api", "get", "key") != SECRET, "a denied service read from Redis")
    passed("only the permitted service reads from Redis")


def check_failure_and_rotation(machines: list[Machine]) -> list[Machine]:
    """Kills the leader's machine, which has an instance, and returns the others."""
    leader = machines[0].json("status")["leader"]
    [dying] = [it for it in machines if it.name == leader]
    survivors = [it for it in machines if it is not dying]
    server = survivors[0]
    callers = [it.start("calls", *as_service("web"), *ECHO, "call", URL, stdin=subprocess.PIPE) for it in survivors]
    waiting = server.start("blpop", *as_service("web"), "redis-cli", "-h", "cache.skein", "blpop", "queue", "0")

    def wait_for_calls(goal: str, instances: list[Machine]) -> None:
        names, before = {it.name for it in instances}, {it: len(it.output()) for it in callers}
        eventually(goal, lambda: all(names <= set(it.output()[before[it] :].split()) for it in callers))

    def wait_for_renewal(goal: str, old: set[str]) -> None:
        eventually(goal, lambda: all(len(service_certificates(it) - old) >= 2 for it in survivors))

    def certificates() -> set[str]:
        return {certificate for it in survivors for certificate in service_certificates(it)}

    wait_for_calls("every caller reaches every instance", machines)
    eventually("a Redis connection waits", lambda: "blocked_clients:1" in redis(server, "web", "info", "clients"))
    [old_root], old = server.json("ca", "status")["roots"], certificates()
    dying.power_off()
    eventually(f"a server replaces {leader}", lambda: server.json("status")["leader"] not in (leader, None, ""))
    server.skein("ca", "rotate", "--now", "--wait")
    [new_root] = server.json("ca", "status")["roots"]
    check(new_root["fingerprint"] != old_root["fingerprint"], "the root did not change")
    wait_for_renewal("the certificates of web and api are from the new root", old)
    wait_for_renewal("they are renewed again before they expire", certificates())
    wait_for_calls("every caller still reaches every surviving instance", survivors)

    for machine, caller in zip(survivors, callers, strict=True):
        caller.communicate(timeout=TIMEOUT_SECONDS)
        calls = caller.output().splitlines()
        errors = [line for line in calls if line.startswith("error")]
        check(caller.returncode == 0 and not errors, f"{len(errors)} calls from {machine.name} failed: {errors[:3]}")
        passed(f"all {len(calls)} calls from {machine.name} succeeded")
    redis(server, "web", "rpush", "queue", SECRET)
    check(waiting.wait(TIMEOUT_SECONDS) == 0 and SECRET in waiting.output(), "the Redis connection broke")
    passed("an open Redis connection outlived the rotation")
    return survivors


def check_capture(capture: Path, client: Machine, server: Machine) -> None:
    # The same request outside the mesh must be visible, which also shows that the capture is complete.
    server.start("plain", *ECHO, "serve", server.address)
    eventually("a plain request is sent", lambda: expect(client, 200, *CURL, f"http://{server.address}:8000/{CONTROL}"))
    eventually("the capture shows it", lambda: CONTROL.encode() in capture.read_bytes())
    packets = capture.read_bytes()
    for text in (SECRET, "spiffe://", "x-skein-caller", "PRI * HTTP/2.0"):
        check(text.encode() not in packets, f"the capture holds {text!r}")
    listed = subprocess.run(["tcpdump", "-Z", "root", "-nr", capture, "tcp port 7948"], capture_output=True).stdout
    check(len(listed.splitlines()) > 100, "the capture lacks the calls between the nodes")
    passed(f"{len(listed.splitlines())} packets between service ports hold no plain text")


def run(box: Sandbox) -> None:
    box.resolve_services()
    bridge, capture = Bridge(box), box.home / "bridge.pcap"
    box.start("tcpdump", "tcpdump", "-Z", "root", "-Uni", Bridge.DEVICE, "-w", capture).wait_for("listening on")
    m1, m2, m3, m9 = machines = [Machine(bridge, number) for number in (1, 2, 3, 9)]
    mesh = Mesh([Node(m1), Node(m2), Node(m3)], [Node(m9)]).init("--certificate-ttl", "30s")
    mesh.server().apply(CONFIG)
    mesh.wait_until_synced()

    start_api(m2)
    # In protected mode Redis serves only localhost, which a remote caller is not.
    server = ("redis-server", "--bind", "127.0.0.1", "--port", "6380", "--protected-mode", "no", "--save", "")
    m9.start("cache", "skein", "run", "cache", "--port", "6380", "--", *server)
    check_identities(m1)
    check_redis(m1)
    for machine in (m1, m3, m9):
        start_api(machine)
    survivors = check_failure_and_rotation(machines)
    check_capture(capture, survivors[0], survivors[1])
    # This sends plain text itself, so it follows the capture.
    check_service_port(survivors[0], survivors[1])


def main() -> None:
    with sandbox(isolated=True) as box:
        run(box)


if __name__ == "__main__":
    main()
