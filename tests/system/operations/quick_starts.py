#!/usr/bin/env python3
# tier: ci
# area: operations proxy tls services store imports
# summary: The commands of the README, the quick starts and the Envoy and Istio guides, with the output that they show
# needs: ip unshare nsenter setpriv curl openssl etcd etcdctl pebble pebble-challtestsrv
# takes: 1m
# alone: the pages expect the founder to stay the leader, and a slow response counts as a gap
"""Follows each page in namespaces of its own, so that its addresses and ports need no replacement.

Give the path of a page to follow only that one. deployment_guides.py follows the other start pages, except for
Compose (container_engines.py) and the installation (systemd.py).
"""

from functools import partial

from gateway.acme_mesh import start_dns
from harness.acme import Pebble
from harness.checks import check, check_equal, passed, until
from harness.client import request
from harness.machines import Bridge, Machine
from harness.manual import Reader, code_blocks, follow_pages, prompted
from harness.sandbox import Sandbox, sandbox
from harness.terminal import Step, Terminal, read_steps
from harness.traffic import Traffic

README = "README.md"
README_COMMANDS_MAX = 10
# Each page for one machine, and the number of outputs that it must show.
PAGES = {
    "docs/start/three-nodes.md": 4,
    "docs/start/settings.md": 4,
    "docs/start/https-proxy.md": 5,
    "docs/start/static-files.md": 4,
    "docs/start/replace-etcd.md": 3,
    "docs/start/store.md": 5,
    "docs/migrate/envoy.md": 3,
    "docs/migrate/istio.md": 2,
}
DOMAIN = "--domain example.com"
PAGES_AT_ONCE = 3
KILL = "kill -9 %1"
KILLED, *SURVIVORS = (f"http://127.0.0.2{it}:8000/" for it in (1, 2, 3))
# The election timeout. A request that waits as long is a gap in the traffic.
RESPONSE_SECONDS_MAX = 1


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


def follow_readme(box: Sandbox) -> None:
    """The reader is not root, the leader fails silently, and no command is repeated."""
    build, *blocks = code_blocks(f"../{README}", {})
    check(all(it.startswith("cargo ") for it in build.splitlines()), "only cargo's commands may be left out")
    start, store, carry_on = map(prompted, blocks)
    check(len(start + store + carry_on) <= README_COMMANDS_MAX, "the README needs too many commands")
    bridge = Bridge(box)
    m1, m2, m3 = (Machine(bridge, number) for number in (1, 2, 3))
    for machine in (m1, m2, m3):
        machine.drop_privileges()
    reader = Reader([m1, m2, m3])
    reader.follow(start + store)
    until("one server may fail", lambda: "1 of 3 voters may fail" in m2.skein("status"))
    check_equal("the leader", m2.json("status")["leader"], "m1")

    urls = [f"http://{it.address}:8080/" for it in (m2, m3)]
    visitors = [Traffic(f"requests to {url}", partial(visit, url)) for url in urls]
    m1.disconnect()
    reader.follow(carry_on)
    check_equal("the key on m2", m2.skein("get", "shop/workers").strip(), "8")
    for visitor in visitors:
        visitor.wait_for_successes(10)
        visitor.finish()

    # The README's table of failures.
    until("m3 has the write", lambda: m3.skein("get", "shop/workers", "--local").strip() == "8")
    m2.disconnect()
    until("a read names the lost quorum", lambda: "no quorum" in m3.attempt("skein", "get", "shop/workers").stderr)
    check_equal("the last server's copy", m3.skein("get", "shop/workers", "--local").strip(), "8")
    visit(urls[1])


def follow_on_one_machine(box: Sandbox, page: str) -> None:
    steps = read_steps(page, PAGES[page])
    if any(DOMAIN in it.commands for it in steps):
        use_pebble(box, steps)
    terminal = Terminal(box)
    if page == "docs/start/three-nodes.md":
        follow_failover(terminal, steps)
    else:
        terminal.follow(steps)
    terminal.interrupt()


def follow(page: str) -> None:
    with sandbox(isolated=True) as box:
        if page == README:
            follow_readme(box)
        else:
            follow_on_one_machine(box, page)
        passed(f"the commands of {page} work")


if __name__ == "__main__":
    follow_pages([README, *PAGES], follow, PAGES_AT_ONCE)
