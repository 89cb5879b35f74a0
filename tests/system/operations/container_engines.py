#!/usr/bin/env python3
# tier: long
# area: services
# summary: Real Docker, Compose and Podman in a virtual machine, whose containers join the book shop on other machines
# needs: root ip nft unshare nsenter node javac /dev/net/tun dpkg-deb strip=apt:binutils debootstrap=apt:debootstrap
# needs: mke2fs=apt:e2fsprogs qemu-system-x86_64=apt:qemu-system-x86 ssh=apt:openssh-client
# takes: 20m
# timeout: 60m
"""Follows docs/services/containers.md with the packaged units and the image. A container stands in for `ratings`."""

import json
import shlex
import socket
from functools import partial
from pathlib import Path

from guest import GUEST_SECONDS, Guest, bootstrap, build_packages
from harness import checks
from harness.checks import confirm
from harness.client import request
from harness.machines import Bridge, Machine
from harness.manual import code_blocks
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox
from harness.terminal import Terminal, read_steps
from harness.traffic import Traffic
from services.bookinfo import shop

ENGINES = ("docker.io", "docker-compose", "podman", "busybox-static", "apparmor", "netavark", "aardvark-dns")
DOCKER_HOST = "unix:///run/docker.sock"
DOCKER = f"docker --host {DOCKER_HOST}"
COMPOSE = f"COMPOSE_HTTP_TIMEOUT={GUEST_SECONDS} docker-compose --host {DOCKER_HOST} --project-name shop"
# An emulated container takes long to start.
CONFIG = """
{ kind: Service, name: ratings, ports: [9080], instance_wait: 90s }
---
{ kind: Service, name: reader }
"""
# `rate NAME` serves ratings. `read-once` calls the product page as its first action, and does not retry.
MAKE_IMAGE = """
mkdir -p box/bin box/ratings; cp /bin/busybox box/bin; chroot box /bin/busybox --install -s /bin
install /dev/stdin box/bin/rate <<'END'
#!/bin/sh
printf '{"stars": "%s"}' "$1" >/ratings/1; httpd -p 9100; exec httpd -f -p 9080
END
install /dev/stdin box/bin/read-once <<'END'
#!/bin/sh
wget -qO /dev/null http://productpage:9080/productpage; echo "first call: $?"; exec sleep 9999
END
tar -C box -cf box.tar .
"""
PROJECT = """
services:
  ratings:
    image: localhost/box
    command: [rate, $STARS]
    restart: always
    ports: ["9080:9080", "9100:9100"]
    healthcheck: { test: [CMD, test, "!", -e, /sick], interval: 10s, retries: 1 }
    labels: { skein.service: ratings, skein.port: "9080", skein.open-ports: "9100" }
  plain:
    image: localhost/box
    command: [rate, unlabelled]
    stop_grace_period: 0s
  reader:
    image: localhost/box
    restart: always
    stop_grace_period: 0s
    user: "1000"
    cap_drop: [ALL]
    labels: { skein.service: reader }
"""
# Debian's default driver copies the whole image for each container.
PODMAN_STORAGE = '[storage]\ndriver = "overlay"\nrunroot = "/run/overlay"\ngraphroot = "/var/lib/overlay"\n'
PAGE = "http://productpage:9080/productpage"

until = partial(checks.until, seconds=GUEST_SECONDS)
eventually = partial(checks.eventually, seconds=GUEST_SECONDS)


class Site:
    """A server and an agent with the book shop, and the guest as another agent."""

    def __init__(self, box: Sandbox, root: Path) -> None:
        bridge = Bridge(box)
        package, _, image = build_packages(box)
        self.guest = Guest(bridge, root)
        self.guest.upload(package, "skein.deb")
        self.guest.upload(image, "skein.oci.tar")
        self.version = box.skein("--version").split()[1]
        blocks = code_blocks("services/containers.md", {"/app/server": "read-once", "VERSION": self.version})
        self.enable_watcher, _, self.use_podman, self.recipe, self.enable_settings, _, self.run_image = blocks
        m2, m3 = Machine(bridge, 2), Machine(bridge, 3)
        self.server = Mesh([Node(m2)], [Node(m3)]).init().server()
        shop.deploy(self.server, m2, m3, without=["ratings"])
        self.server.apply(CONFIG)

    def shows(self, stars: str) -> bool:
        """Whether the product page, through `reviews`, has this rating."""
        return f'"stars": "{stars}' in json.dumps(shop.page(self.server, "ada"))

    def fetch(self, url: str, execute: str = f"{DOCKER} exec shop_reader_1") -> str:
        return self.guest.shell(f"{execute} wget -qO- {url} 2>&1 || true")

    def is_healthy(self) -> bool:
        instances = self.server.json("services", "ratings")["services"][0]["instances"]
        return any(it["state"] == "healthy" for it in instances)

    def findings(self) -> str:
        return self.server.host.attempt("skein", "doctor", "-o", "json").stdout

    def confirm_first_call(self, logs: str, starts: int, goal: str) -> None:
        until("the reader has called", lambda: self.guest.shell(logs).count("first call") == starts)
        confirm(self.guest.shell(logs).count("first call: 0") == starts, goal)

    def confirm_no_failure(self, what: str, script: str, stars: str) -> None:
        traffic = Traffic(f"requests across {what}", lambda: checks.check(self.shows(""), "no rating"), 0.5)
        traffic.wait_for_successes(2)
        self.guest.shell(script)
        until(f"the page shows {stars}", lambda: self.shows(stars))
        traffic.wait_for_successes(10)
        traffic.finish()


def install(site: Site) -> None:
    guest, settings = site.guest, f"SKEIN_COMMAND=join\nSKEIN_TOKEN={site.server.token('agent')}\n"
    guest.shell(f"{MAKE_IMAGE}{DOCKER} import box.tar localhost/box; apt-get install --yes ./skein.deb")
    guest.shell("install -m 600 /dev/stdin /etc/skein/skein.env; systemctl enable --now skein", stdin=settings)
    guest.shell(f"echo DOCKER_HOST={DOCKER_HOST} >/etc/skein/docker.env")
    guest.shell("cat >docker-compose.yml", stdin=PROJECT + site.recipe)
    until("the book shop runs", lambda: shop.page(site.server, "guest"))


def check_compose(site: Site) -> None:
    guest, logs = site.guest, f"{DOCKER} logs shop_reader_1"
    guest.shell(f"STARS=first {COMPOSE} up -d")
    eventually("a container is open before its attachment", lambda: request(f"http://{guest.address}:9080/ratings/1"))
    confirm(not guest.shell(logs), "the recipe holds an application back meanwhile")
    guest.shell(site.enable_watcher)
    site.confirm_first_call(logs, 1, "its first call reaches the book shop")
    eventually("the book shop calls a container", lambda: site.shows("first"))
    confirm("403" in site.fetch("http://details:9080/details/1"), "imported policies apply to a container's calls")
    confirm("403" in site.fetch("http://ratings:9080/ratings/1"), "also within the Compose project")
    confirm("unlabelled" in site.fetch("http://plain:9080/ratings/1"), "other Compose names resolve as before")
    confirm(request(f"http://{guest.address}:9100/ratings/1").status == 200, "open-ports stay published")
    with socket.socket() as client:
        client.settimeout(5)
        confirm(client.connect_ex((guest.address, 9080)) != 0, "the service's published port is closed")
    stranger = f"{DOCKER} exec shop_plain_1 timeout 5"
    confirm("stars" not in site.fetch("http://ratings:9080/ratings/1", stranger), "also to an unlabelled container")


def check_quick_start(site: Site) -> None:
    guest, steps = site.guest, read_steps("docs/start/compose.md", 2)
    # The guest reaches no registry. Its node is an agent, whose own credentials cannot change config.
    guest.shell(f"{DOCKER} import box.tar busybox; skein login {site.server.token('admin')} --timeout 120s")
    for step in steps:
        step.commands = step.commands.replace("docker compose", COMPOSE.removesuffix(" --project-name shop"))
    Terminal(guest, GUEST_SECONDS).follow(steps)
    guest.shell("skein logout")
    checks.passed("the commands of the Compose quick start work")


def check_networks_and_labels(site: Site) -> None:
    guest, reader = site.guest, "--label skein.service=reader"
    guest.shell(f"{DOCKER} import --change 'LABEL skein.service=reviews' box.tar localhost/labelled")
    containers = {
        "bridged": f"{reader} localhost/box",
        "offline": f"{reader} --network none localhost/box",
        "sidecar": "--network container:offline localhost/box",
        "typo": "--label skein.servce=reader --network none localhost/box",
        "hosted": f"{reader} --network host localhost/box",
        "inherited": "--network none localhost/labelled",
    }
    for name, arguments in containers.items():
        guest.shell(f"{DOCKER} run -d --name {name} {arguments} sleep 9999")
    for name in ("bridged", "offline", "sidecar"):
        eventually(f"container {name} calls", lambda name=name: "pages" in site.fetch(PAGE, f"{DOCKER} exec {name}"))
    for text in ("skein.servce", "uses the machine's network", "its image sets"):
        eventually(f"doctor reports: {text}", lambda text=text: text in site.findings())
    confirm("skein" not in guest.run("nft", "list", "tables"), "the machine gets no rules")
    guest.shell(f"{DOCKER} rm -f {shlex.join(containers)}")


def check_health(site: Site) -> None:
    for step, is_healthy in [
        ("exec shop_ratings_1 touch /sick", False),
        ("exec shop_ratings_1 rm /sick", True),
        ("pause shop_ratings_1", False),
        ("unpause shop_ratings_1", True),
    ]:
        site.guest.shell(f"{DOCKER} {step}")
        eventually(f"health follows `{step}`", lambda is_healthy=is_healthy: site.is_healthy() == is_healthy)


def check_settings(site: Site) -> None:
    guest, directory, logs = site.guest, "/run/skein-settings/default/reader", f"{DOCKER} logs configured"
    settings = "{ kind: Settings, name: reader, files: { word: WORD }, on_change: { signal: HUP } }"
    site.server.apply(settings.replace("WORD", "one"))
    guest.shell(site.enable_settings)
    wait = shlex.quote(site.recipe.split("'")[1].replace("$$", "$"))
    app = shlex.quote("trap 'echo $(cat /s/word)' HUP; echo $(cat /s/word); while :; do sleep 1; done")
    flags = f"--name configured --user 1000 --label skein.service=reader --volume {directory}:/s:ro"
    guest.shell(f"{DOCKER} run -d {flags} localhost/box sh -c {wait} sh sh -c {app}")
    eventually("a container starts with its files", lambda: guest.shell(logs).split() == ["one"])
    denied = guest.attempt("runuser", "-u", "nobody", "cat", f"{directory}/word").stderr
    confirm("Permission denied" in denied, "other users cannot read them")
    guest.shell("systemctl stop skein-docker")
    confirm("one" in guest.shell(f"{DOCKER} exec configured cat /s/word"), "they stay without the watcher")
    guest.shell("systemctl start skein-docker")
    site.server.apply(settings.replace("WORD", "two"))
    eventually("it gets new files and the signal", lambda: guest.shell(logs).split() == ["one", "two"])
    guest.shell(f"{DOCKER} rm -f configured")


def check_restarts(site: Site) -> None:
    site.confirm_no_failure("the replacement of a sole container", f"STARS=second {COMPOSE} up -d", "second")
    for unit in ("skein-docker", "skein"):
        site.confirm_no_failure(f"a restart of {unit}", f"systemctl restart {unit}", "second")
        until("the reader calls", lambda: "pages" in site.fetch(PAGE))
    # This stops the only instance, under emulation for longer than calls wait.
    site.guest.shell("systemctl restart docker")
    eventually("containers return after a restart of the engine", lambda: site.shows("second"))
    site.confirm_first_call(f"{DOCKER} logs shop_reader_1", 2, "the recipe holds when the engine restarts a container")
    site.guest.shell(f"{DOCKER} rm -f shop_ratings_1 shop_reader_1 shop_plain_1")


def check_podman(site: Site) -> None:
    guest, run = site.guest, "podman run -d --network shop --stop-timeout 0"
    guest.shell("systemctl stop podman; cat >/etc/containers/storage.conf", stdin=PODMAN_STORAGE)
    guest.shell(f"{site.use_podman}podman import box.tar localhost/box; podman network create shop")
    ratings = f"{run} --replace --name ratings -l skein.service=ratings -l skein.port=9080 localhost/box rate"
    guest.shell(f"{ratings} third")
    eventually("the book shop calls a container of Podman", lambda: site.shows("third"))
    wait = shlex.quote(site.recipe.split("'")[1].replace("$$", "$"))
    guest.shell(f"{run} --name reader -l skein.service=reader localhost/box sh -c {wait} sh read-once")
    site.confirm_first_call("podman logs reader", 1, "a container of Podman calls the book shop")
    # Unlike Docker, Podman keeps the network namespace with its rules.
    guest.shell("systemctl stop skein-docker; podman restart reader; systemctl start skein-docker")
    site.confirm_first_call("podman logs reader", 2, "the recipe holds when Podman restarts it")
    confirm("403" in site.fetch("http://ratings:9080/ratings/1", "podman exec reader"), "policies apply to it")
    site.confirm_no_failure("Podman's replacement of a container", f"{ratings} fourth", "fourth")
    site.confirm_no_failure("a restart of Podman's service", "systemctl restart podman", "fourth")


def check_image(site: Site) -> None:
    guest = site.guest
    version = guest.shell("podman run --rm --network none oci-archive:skein.oci.tar version")
    confirm(site.version in version, "Podman runs the image from its OCI layout")
    guest.shell(f"{DOCKER} load -i skein.oci.tar; systemctl disable --now skein; hostname image")
    guest.shell(f"export DOCKER_HOST={DOCKER_HOST} SKEIN_TOKEN={site.server.token('agent')}\n{site.run_image}")
    eventually("a node from the image serves the containers", lambda: site.shows("fourth"))
    eventually("it carries their calls", lambda: "pages" in site.fetch(PAGE, "podman exec reader"))


STEPS = (
    install,
    check_compose,
    check_quick_start,
    check_networks_and_labels,
    check_settings,
    check_health,
    check_restarts,
    check_podman,
    check_image,
)


def main() -> None:
    root = bootstrap(*ENGINES)
    with sandbox(isolated=True) as box:
        site = Site(box, root)
        try:
            for step in STEPS:
                step(site)
        except Exception:
            for unit in ("skein", "skein-docker"):
                box.write(f"{unit}.log", site.guest.attempt("journalctl", f"--unit={unit}").stdout)
            raise


if __name__ == "__main__":
    main()
