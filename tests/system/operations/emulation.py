#!/usr/bin/env python3
# tier: long
# area: operations proxy
# summary: A node under qemu-user, whose TCP_INFO is short, keeps serving over pooled connections
# needs: ip unshare qemu-x86_64=apt:qemu-user
"""The proxy samples a connection's state once a response has been pending for a while."""

import os
import platform
import time

from harness.checks import check, check_equal, passed
from harness.client import request
from harness.meshes import Mesh, loopback_nodes
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream


class Slow(Handler):
    def do_GET(self) -> None:
        time.sleep(2)
        self.respond(200, "slow")


def main(box: Sandbox) -> None:
    box.environment["SKEIN_TIMEOUT"] = "120s"
    [node] = loopback_nodes(box, 1)
    node.program = box.write("emulated", f'#!/bin/sh\nexec qemu-{platform.machine()} {os.environ["SKEIN"]} "$@"\n')
    node.program.chmod(0o755)
    Mesh([node]).bootstrap()
    upstream = Upstream(handler=Slow)
    node.apply(
        f"""
{{ kind: Listener, name: web, bind: "{node.ip}:8080", protocol: http }}
---
{{ kind: VirtualHost, name: web, domains: ["*"], routes: [to: "{upstream.address}"] }}
""",
        "--wait",
    )
    for _ in range(3):
        check_equal("the status", request(f"http://{node.ip}:8080/").status, 200)
    check("panicked" not in node.process.log(), "the node has panicked")
    passed("an emulated node serves slow responses")


if __name__ == "__main__":
    with sandbox(isolated=True) as box:
        main(box)
