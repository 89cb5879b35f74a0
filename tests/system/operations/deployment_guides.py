#!/usr/bin/env python3
# tier: long
# area: operations tls
# summary: The commands of the start pages that need several machines, as an ordinary user with sudo
# needs: root ip unshare nsenter setpriv curl openssl etcdctl sudo=apt:sudo python:yaml
# takes: 2m
"""Follows each page on machines that have their own /etc and /var. Give the path of a page to follow only that one.

Scripts stand in for apt, systemctl, journalctl and cloud-init. systemd.py tests the real package and unit.
"""

import shutil
from collections.abc import Sequence

import yaml
from harness.checks import check_equal, confirm, eventually, passed
from harness.client import request
from harness.hosts import Host
from harness.machines import Bridge, Machine
from harness.manual import EXAMPLE_TOKEN, PROMPTED, Command, Reader, code_blocks, follow_pages, prompted
from harness.paths import ROOT
from harness.sandbox import sandbox
from harness.servers import Server
from harness.terminal import Step, Terminal, read_steps
from harness.upstreams import Upstream
from quick_starts import PAGES

STAND_INS = {
    "apt": f"install -D -m 644 -t /etc/skein {ROOT}/packaging/node.yaml; sh {ROOT}/packaging/deb/postinst configure",
    "journalctl": "",
    "systemctl": """
set -a
SKEIN_COMMAND=node
[ ! -e /etc/skein/skein.env ] || . /etc/skein/skein.env
install -d -m 700 -o skein -g skein /var/lib/skein
setpriv --reuid=skein --regid=skein --clear-groups skein $SKEIN_COMMAND --config /etc/skein/node.yaml >unit.log 2>&1 &
""",
}
HOSTS = {name: f"10.0.0.{it}" for it in (1, 2, 3) for name in (f"m{it}", f"node{it}.example.com")}
REGISTERED_SITE = """\
{ kind: VirtualHost, name: shop, domains: ["*"], routes: [to: shop] }
---
{ kind: Cluster, name: shop, service: shop }
"""


def server(bridge: Bridge, number: int, name: str = "", has_package: bool = True) -> Server:
    machine = Server(bridge, number, name, HOSTS)
    if has_package:
        machine.root.run("apt", "install", "skein")
    return machine


def wait_until_synced(host: Host, count: int, *command: str) -> None:
    def states() -> list[str]:
        return [it["state"] for it in yaml.safe_load(host.run(*command, "skein", "status", "-o", "yaml"))["nodes"]]

    eventually(f"{count} nodes are SYNCED", lambda: states() == ["SYNCED"] * count)


def check_served(machines: Sequence[Machine], text: str, **options: str) -> None:
    for machine in machines:
        check_equal(f"the response of {machine.name}", request(f"http://{machine.address}:8080/", **options).text, text)


def commands_of(page: str) -> list[list[Command]]:
    """The blocks of a page whose prompts name machines."""
    return [prompted(it) for it in code_blocks(page, {}) if PROMPTED.match(it)]


def init_and_join(bridge: Bridge) -> None:
    """Also adds an agent and an application's user to that mesh, as their reference pages show."""
    start, log_in, [move_aside] = commands_of("start/init-and-join.md")
    [add_agent], [add_user, write] = commands_of("operate/agents.md"), commands_of("operate/identity.md")
    [edge_listener] = [it for it in code_blocks("operate/agents.md", {}) if it.startswith("kind: Listener")]
    *servers, agent = [server(bridge, it) for it in (1, 2, 3, 9)]
    laptop = server(bridge, 100, "laptop", has_package=False)
    reader = Reader([*servers, agent, laptop])
    reader.follow([*start, *log_in, *add_agent, *add_user, *write])
    wait_until_synced(laptop, 4)

    laptop.skein("apply", "--wait", "-f", "-", stdin=f"{edge_listener}---\n{REGISTERED_SITE}")
    bridge.box.ip(f"address add 10.0.0.7/24 dev {Bridge.DEVICE}")
    Upstream("shop", "10.0.0.7", 3000)
    as_shop = ("--endpoints=https://m1:2379", "--cacert=ca.pem", "--user=shop", "--password-file=shop.password")
    laptop.start("register", "skein", "register", "shop", "10.0.0.7:3000", *as_shop).wait_for("registered")
    site = f"http://{agent.address}:8080/"
    eventually("the labelled agent serves the endpoint that the user registered", lambda: request(site).text == "shop")
    check_equal("the application's key", laptop.skein("get", "shop/workers").strip(), "4")

    reader.stop_nodes()
    reader.follow([*(Command(it.name, move_aside.step) for it in (*servers, agent)), *start])
    wait_until_synced(servers[2], 3, "sudo")
    old_key = servers[2].attempt("sudo", "skein", "get", "shop/workers")
    confirm(old_key.returncode == 4, "starting over makes a new mesh")


def manual_setup(bridge: Bridge) -> None:
    certificates, install, config, start, status, authentication = code_blocks("start/manual-setup.md", {})
    laptop = server(bridge, 100, "laptop", has_package=False)
    workstation = Terminal(laptop)
    workstation.follow([Step(certificates)])
    for number in (1, 2, 3):
        machine, name = server(bridge, number, has_package=False), f"node{number}"
        for file in ("gossip.key", "peer-ca.crt", "client-ca.crt", f"{name}.crt", f"{name}.key"):
            shutil.copy(laptop.home / file, machine.home)
        shell = Terminal(machine)
        shell.follow([Step(install.replace("node1", name))])
        lines = (it if it.startswith("join:") else it.replace("node1", name) for it in config.splitlines(keepends=True))
        machine.run("sudo", "tee", "/etc/skein/node.yaml", stdin="".join(lines))
        shell.follow([Step(start)])
    workstation.follow([Step(f"{{\n{status}}} | grep -c SYNCED\n", "3\n"), Step(status), Step(authentication)])
    workstation.run_once(Step("skein auth status | grep -o enabled\n", "enabled\n"))


def provisioning(bridge: Bridge) -> None:
    provision, user_data, log_in = code_blocks("start/provisioning.md", {})
    laptop = server(bridge, 100, "laptop", has_package=False)
    workstation = Terminal(laptop)
    workstation.follow([Step(provision)])
    config = yaml.safe_load(user_data.replace(EXAMPLE_TOKEN, laptop.run("cat", "secrets/server.token").strip()))
    for number in (1, 2, 3):
        machine = server(bridge, number)
        for file in config["write_files"]:
            machine.run("sudo", "install", "-m", file["permissions"], "/dev/stdin", file["path"], stdin=file["content"])
        for command in config["runcmd"]:
            machine.run("sudo", "sh", "-c", command)
    wait_until_synced(machine, 3, "sudo")
    workstation.follow([Step(log_in)])


def serve(bridge: Bridge) -> None:
    *site, init = read_steps("docs/start/serve.md", 0)
    machines = [server(bridge, it, has_package=False) for it in (1, 2, 3)]
    first = machines[0]
    first.environment["EDITOR"] = "sed -i s/3000/3001/"
    for machine in machines:
        for name, port in (("edited", 3001), ("blog", 4000)):
            (machine.home / name).mkdir()
            machine.write(f"{name}/index.html", name)
            machine.start(name, "python3", "-um", "http.server", port, "--directory", name).wait_for("Serving")
    reader = Reader(machines)
    reader.shells["m1"].follow(site)
    reader.shells["m1"].interrupt()
    reader.follow([Command("m1", init)])
    reader.nodes["m1"].wait_for("skein join skein1_")
    [join] = [it.strip() for it in reader.nodes["m1"].output().splitlines() if "skein join skein1_" in it]
    reader.follow(Command(it, Step(f"{join}\n")) for it in ("m2", "m3"))
    wait_until_synced(first, 3)
    check_served(machines[:1], "edited")
    for machine in machines[1:]:
        check_equal(f"the local site on {machine.name}", request(f"http://{machine.address}:8080/").status, 404)
    check_served(machines, "blog", host="blog.example.com")


def beside_the_demo(bridge: Bridge) -> None:
    """quick_starts.py follows this page too, but on a machine that runs nothing else."""
    bridge.box.start("demo", "skein", "demo").wait_for("Dashboard")
    page = "docs/start/three-nodes.md"
    Terminal(bridge.box).follow(read_steps(page, PAGES[page]))


GUIDES = {
    "docs/start/init-and-join.md": init_and_join,
    "docs/start/manual-setup.md": manual_setup,
    "docs/start/provisioning.md": provisioning,
    "docs/start/serve.md": serve,
    "docs/start/three-nodes.md": beside_the_demo,
}


def follow(page: str) -> None:
    with sandbox(isolated=True) as box:
        for name, script in STAND_INS.items():
            box.write(f"bin/{name}", f"#!/bin/sh -e\n{script}\n").chmod(0o755)
        GUIDES[page](Bridge(box, "10.0.0"))
        passed(f"the commands of {page} work")


if __name__ == "__main__":
    follow_pages(list(GUIDES), follow, at_once=1)
