#!/usr/bin/env python3
# tier: ci
# area: operations proxy tls services store imports
# summary: The commands of the README, the quick starts and the Envoy and Istio guides, with the output that they show
# needs: ip unshare curl openssl etcd etcdctl pebble pebble-challtestsrv
# takes: 1m
# alone: the pages expect the founder to stay the leader, and a slow response counts as a gap
"""Follows each page in namespaces of its own, so that its addresses and ports need no replacement.

Give the path of a page to follow only that one. container_engines.py follows the Compose quick start.
"""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from gateway.acme_mesh import start_dns
from harness.acme import Pebble
from harness.checks import check, check_equal, passed
from harness.client import request
from harness.sandbox import Sandbox, sandbox
from harness.terminal import Step, Terminal, read_steps
from harness.traffic import Traffic

# Each page, and the number of outputs that it must show.
PAGES = {
    "README.md": 2,
    "docs/start/three-nodes.md": 4,
    "docs/start/settings.md": 4,
    "docs/start/https-proxy.md": 5,
    "docs/start/static-files.md": 4,
    "docs/start/replace-etcd.md": 3,
    "docs/start/undo.md": 2,
    "docs/migrate/envoy.md": 3,
    "docs/migrate/istio.md": 2,
}
DOMAIN = "--domain example.com"
PAGES_AT_ONCE = 3
KILL = "kill -9 %1"
KILLED, *SURVIVORS = (f"http://127.0.0.1{it}:8000/" for it in (1, 2, 3))
# The election timeout. A request that waits as long is a gap in the traffic.
RESPONSE_SECONDS_MAX = 1
# What the README's reader already has. It is no job of the shell, whose first job must be n1.
OWN_SITE = """
mkdir public; echo mine >public/index.html
(python3 -m http.server 3000 --bind 127.0.0.1 --directory public &>app.log &)
"""


def use_pebble(box: Sandbox, steps: list[Step]) -> None:
    """Points example.com at loopback, and replaces Let's Encrypt."""
    start_dns(box)
    ca = Pebble(box, requires_account=False)
    box.environment["CURL_CA_BUNDLE"] = str(box.write("root.pem", ca.root))
    flags = f"--acme-directory {ca.settings['directory']} --acme-ca {ca.settings['trusted_ca']}"
    for step in steps:
        step.commands = step.commands.replace(DOMAIN, f"{DOMAIN} {flags}")


def visit(url: str) -> None:
    response = request(url, seconds=RESPONSE_SECONDS_MAX)
    check_equal(url, (response.status, response.text), (200, "hello\n"))


def follow_failover(terminal: Terminal, steps: list[Step]) -> None:
    """Sends requests from before the leader is killed until the next step has written. Nothing is retried meanwhile."""
    [at] = [index for index, step in enumerate(steps) if KILL in step.commands]
    before, _, rest = steps[at].commands.partition(KILL)
    terminal.follow([*steps[:at], Step(before)] if before else steps[:at])
    visitors = [Traffic(f"requests to {url}", partial(visit, url)) for url in SURVIVORS]
    for visitor in visitors:
        visitor.wait_for_successes(10)
    terminal.run_once(Step("skein status | grep -o ', leader [^,]*'\n", ", leader n1\n"))
    # One paste, so that the write follows the kill at once.
    terminal.run_once(Step(KILL + rest + steps[at + 1].commands, steps[at + 1].output))
    terminal.run_once(Step(f"curl -s {KILLED} || echo down\n", "down\n"))
    for visitor in visitors:
        visitor.wait_for_successes(10)
        visitor.finish()
    terminal.follow(steps[at + 2 :])


def follow_readme(terminal: Terminal, steps: list[Step]) -> None:
    build, serve, *mesh = steps
    check(all(it.startswith("cargo ") for it in build.commands.splitlines()), "only cargo's commands may be left out")
    terminal.follow([Step(OWN_SITE)])
    urls = ("http://localhost:8080", "https://example.com")
    for command, url in zip(serve.commands.splitlines(keepends=True), urls, strict=True):
        terminal.follow([Step(command), Step(f"curl -sS {url}\n", "mine\n")])
    # The site keeps running, because the README does not ask the reader to stop it.
    follow_failover(terminal, [Step("mkdir empty; cd empty\n"), *mesh])


def follow(page: str) -> None:
    with sandbox(isolated=True) as box:
        steps = read_steps(page, PAGES[page])
        if any(DOMAIN in it.commands for it in steps):
            use_pebble(box, steps)
        terminal = Terminal(box)
        if page == "README.md":
            follow_readme(terminal, steps)
        elif page == "docs/start/three-nodes.md":
            follow_failover(terminal, steps)
        else:
            terminal.follow(steps)
        terminal.interrupt()
        passed(f"the commands of {page} work")


def follow_all() -> None:
    with ThreadPoolExecutor(PAGES_AT_ONCE) as pool:
        codes = pool.map(lambda page: subprocess.call([sys.executable, __file__, page]), PAGES)
    if failed := [page for page, code in zip(PAGES, codes, strict=True) if code != 0]:
        sys.exit(f"FAILED: {', '.join(failed)}")


if __name__ == "__main__":
    if len(sys.argv) > 1:
        follow(sys.argv[1])
    else:
        follow_all()
