#!/usr/bin/env python3
# tier: long
# area: operations
# summary: The client-only build logs in, applies, shows the dashboard, forwards and restores, and refuses to be a node
# needs: cargo ip unshare curl
# takes: 2m
# timeout: 60m

import json
import os
import re
import subprocess

from harness.checks import check, check_equal, confirm, until
from harness.isolation import is_isolated
from harness.meshes import Mesh
from harness.nodes import Node
from harness.paths import ROOT, TARGET
from harness.sandbox import Sandbox, sandbox

CLIENT = TARGET / "client/debug/skein"
# The shared build directory reuses the dependencies.
BUILD = ["cargo", "build", "--locked", "--workspace", "--bin=skein", "--no-default-features"]
NODE_ONLY = "demo docker init join lock node provision recover register run serve snapshot".split()


def commands(box: Sandbox, program: object) -> set[str]:
    listed = box.run(program, "--help").partition("Commands:")[2].partition("Options:")[0]
    return set(re.findall(r"(?m)^  (\w+)", listed))


def check_refusals(box: Sandbox) -> None:
    check_equal("the missing commands", commands(box, "skein") - commands(box, CLIENT), set(NODE_ONLY))
    others = ["run api -- ls -l", "node --help", "config pin 3", "config unpin", "config history --local"]
    for line in (*NODE_ONLY, *others, "config rollback --local --yes"):
        done = box.attempt(CLIENT, *line.split())
        check(done.returncode == 1 and "client-only build" in done.stderr, f"skein {line}: {done}")


def main(box: Sandbox) -> None:
    check_refusals(box)
    node = Node(box, "--advertise=127.0.0.1")
    Mesh([node]).init()
    box.run(CLIENT, "login", node.token("admin"))
    box.run(CLIENT, "apply", "--wait", "--timeout=60s", "-f", "-", stdin="{ kind: Service, name: api }")

    box.write("index.html", "hello")
    box.start("api", "skein", "run", "api", "--port=8080", "--", "python3", "-m", "http.server", "8080")
    forward = box.start("forward", CLIENT, "forward", "api", "9000:80")
    forward.wait_for("127.0.0.1:9000")
    confirm(until("the service responds", lambda: box.run("curl", "-sf", "127.0.0.1:9000")) == "hello", "forward works")

    ui = box.start("ui", CLIENT, "ui", "--no-open", "-o", "json")
    ui.wait_for("}")
    confirm("Skein" in box.run("curl", "-sfL", "-c", "cookies", json.loads(ui.output())["url"]), "ui serves its page")

    box.run(CLIENT, "put", "app/mode", "good")
    box.skein("snapshot", "save", "backup.skein", "--keys-kept-separately")
    box.run(CLIENT, "del", "app/mode")
    box.run(CLIENT, "kv", "restore", "app/mode", "--from=backup.skein", "--yes")
    confirm(box.run(CLIENT, "get", "app/mode") == "good\n", "a key is restored from a backup")


if __name__ == "__main__":
    if not is_isolated():
        environment = os.environ | {"CARGO_BUILD_BUILD_DIR": str(TARGET)}
        subprocess.run([*BUILD, f"--target-dir={TARGET / 'client'}"], cwd=ROOT, env=environment, check=True)
    with sandbox(isolated=True) as box:
        main(box)
