#!/usr/bin/env python3
# tier: long
# area: store
# summary: The programs of docs/store/from-code.md outside the mesh, through kills, expiry and a CA rotation
# needs: ip unshare openssl python:requests=pip:requests==2.*
# takes: 1m
"""Runs the guide's code blocks against a mesh made by `skein init`, while a writer changes the config without pause."""

import contextlib
import itertools
import json
import re
import signal
import threading
from base64 import b64encode

import requests
from harness.checks import check, check_equal, confirm, eventually, passed, until
from harness.followers import guide_block
from harness.hosts import Host, Process
from harness.meshes import Mesh, loopback_nodes
from harness.paths import ROOT, TARGET
from harness.sandbox import Sandbox, sandbox

EXAMPLES = TARGET / "debug/examples"
PREFIX = "blog/"


def encode(text: str) -> str:
    return b64encode(text.encode()).decode()


class Writer(threading.Thread):
    """Replaces the key N with N + 1 in one transaction. A program that misses an event keeps two of them."""

    def __init__(self, box: Sandbox, mesh: Mesh, endpoints: list[str]) -> None:
        super().__init__(daemon=True)
        self.endpoints, self.ca, self.step, self.stopped = endpoints, str(box.home / "ca.pem"), 0, threading.Event()
        mesh.server().skein("user", "add", "writer", "--new-password-file", box.write("writer.password", "secret"))
        mesh.server().skein("user", "grant-role", "writer", "root")
        mesh.server().skein("put", f"{PREFIX}0", "")
        box.cleanup.callback(self.stopped.set)

    def run(self) -> None:
        for endpoint in itertools.cycle(self.endpoints):
            with contextlib.suppress(OSError), requests.Session() as session:
                self.write(session, endpoint)
            if self.stopped.wait(0.2):
                return

    def write(self, session: requests.Session, endpoint: str) -> None:
        def post(path: str, **body: object) -> dict:
            response = session.post(f"{endpoint}/v3/{path}", json=body, verify=self.ca, timeout=10)
            response.raise_for_status()
            return response.json()

        session.headers["Authorization"] = post("auth/authenticate", name="writer", password="secret")["token"]
        while not self.stopped.wait(0.01):
            old, new = ({"key": encode(f"{PREFIX}{self.step + it}")} for it in (0, 1))
            # The condition makes it safe to repeat a write whose outcome is unknown.
            exists = {**old, "target": "VERSION", "result": "GREATER", "version": 0}
            post("kv/txn", compare=[exists], success=[{"request_delete_range": old}, {"request_put": new}])
            self.step += 1


def steps(program: Process) -> list[int]:
    """The writer's step in each printed copy, which must be a state that the store had."""
    found = []
    for line in program.output().split("\n")[:-1]:
        config = json.loads(line)
        greeting = config.pop("greeting", None)
        check(greeting == "hello" and list(config.values()) == [""], f"{program.name} printed {line}")
        found.append(int(next(iter(config))))
    check(found == sorted(found), f"{program.name} went back to an earlier state")
    return found


def all_follow(programs: list[Process], writer: Writer, when: str) -> None:
    start = writer.step + 1

    def is_watching(program: Process) -> bool:
        # Reads alone are a second apart, and would not show consecutive steps. A waiting GET may skip some.
        gap_max = 5 if program.name.endswith("python") else 1
        return sum(old > start and 0 < new - old <= gap_max for old, new in itertools.pairwise(steps(program))) >= 5

    for program in programs:
        until(f"{program.name} follows {when}", lambda it=program: is_watching(it))
    passed(f"all programs follow {when}")


def rendered(box: Sandbox) -> dict[str, str]:
    return json.loads((box.home / "blog.json").read_text())


def fails_with(host: Host, message: str, **env: str) -> None:
    done = host.attempt(EXAMPLES / "watch", PREFIX, env=env)
    confirm(done.returncode == 1 and message in done.stderr, f"from_login reports {message!r}")


def registers(box: Sandbox) -> None:
    program = box.start("register", EXAMPLES / "register", "web", "127.0.0.1:8000")
    program.wait_for("registered as")
    get = ("skein", "get", "/skein/endpoints/default/web/127.0.0.1:8000")
    box.run(*get)
    check_equal("the exit code", program.stop(signal.SIGINT), 0)
    confirm(box.attempt(*get).returncode == 4, "the register example adds and removes its endpoint")


def main(box: Sandbox) -> None:
    check((EXAMPLES / "watch").exists(), f"{EXAMPLES}/watch does not exist; run cargo test --workspace --no-run")
    box.environment["SKEIN_TIMEOUT"] = "60s"
    mesh = Mesh(loopback_nodes(box, 3)).init("--certificate-ttl=30s")
    endpoints = [f"https://{address}" for address in mesh.addresses("client")]
    replacements = {f"https://m{n}:2379": endpoint for n, endpoint in enumerate(endpoints, 1)}
    markers = ("skein user add", "export ETCDCTL", "usage: watch PREFIX", "HTTPSConnection", "skein render")
    access, variables, rust, python, render = (guide_block(it, replacements) for it in markers)
    example = (ROOT / "crates/store-client/examples/watch.rs").read_text()
    check_equal("the guide's Rust program", rust, example[example.index("use std") :])
    check_equal("its crates", set(re.findall(r"(?<![\w:.])(\w+)::", rust)), {"std", "store_client", "tokio"})
    check(len(rust.splitlines()) <= 15, "the guide's Rust program has more than 15 lines")

    fails_with(box, "no login is selected")
    # No command uses this login, so only the program can renew it.
    box.skein("login", mesh.server().token("viewer"), "--context=tool", "--name=tool")
    first = box.write("first.pem", (box.home / ".config/skein/contexts/tool/cert.pem").read_text())
    box.skein("login", mesh.server().token("admin"))
    fails_with(box, "there is no context `other`", SKEIN_CONTEXT="other")
    fails_with(box, "SKEIN_CONTEXT: expected", SKEIN_CONTEXT="../tool")
    box.run("sh", "-ec", access)
    registers(box)

    writer = Writer(box, mesh, endpoints)
    writer.start()
    programs = [box.start("login", EXAMPLES / "watch", PREFIX, env={"SKEIN_CONTEXT": "tool"})]
    commands = {
        "rust": [EXAMPLES / "watch"],
        "python": ["python3", box.write("outside.py", python)],
    }
    for name, command in commands.items():
        shell = ["sh", "-ec", f'{variables}exec "$@"', "sh", *command]
        denied = box.start(f"{name}-denied", *shell, "shop/")
        denied.wait_for("permission denied")
        denied.kill()
        programs.append(box.start(name, *shell, PREFIX))
    all_follow(programs, writer, "from their start")

    leader = mesh.leader()
    for server in sorted(mesh.servers, key=lambda it: it is not leader):
        server.kill()
        all_follow(programs, writer, f"without {server.name}")
        server.start().wait_until_ready()

    expiry = ("openssl", "x509", "-checkend", 0, "-in", first)
    eventually("the login's first certificate has expired", lambda: "will expire" in box.attempt(*expiry).stdout)
    box.skein("ca", "rotate", "--now", "--wait")
    renderer = box.start("render", "sh", "-ec", variables + render)
    until("the file is rendered", lambda: rendered(box))
    renderer.kill()
    for server in mesh.servers:
        server.kill()
    saved = rendered(box)
    renderer = box.start("render-again", "sh", "-ec", variables + render, env={"SKEIN_TIMEOUT": "5s"})
    until("render reports the outage", renderer.log)
    confirm(rendered(box) == saved and saved["greeting"] == "hello", "the file is there while every server is down")
    for server in mesh.servers:
        server.start()
    mesh.wait_until_ready()
    all_follow(programs, writer, "after a CA rotation and a restart of all servers")
    eventually("the file follows again", lambda: rendered(box) != saved)

    box.skein("identity", "revoke", "tool")
    for server in mesh.servers:
        # A linearizable read waits until this server has applied the revocation.
        server.skein("get", f"{PREFIX}greeting")
    fails_with(box, "was revoked", SKEIN_CONTEXT="tool")


if __name__ == "__main__":
    with sandbox(isolated=True) as box:
        main(box)
