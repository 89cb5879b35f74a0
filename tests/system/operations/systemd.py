#!/usr/bin/env python3
# tier: long
# summary: The Debian package under a real systemd, in a virtual machine, from installation to purge
# needs: root ip unshare /dev/net/tun dpkg-deb strip=apt:binutils debootstrap=apt:debootstrap mke2fs=apt:e2fsprogs
# needs: qemu-system-x86_64=apt:qemu-system-x86 ssh=apt:openssh-client
# timeout: 45m
"""Follows docs/start/install.md, and checks what it says about the package and the unit."""

import platform
import re
import ssl
from collections.abc import Callable
from pathlib import Path

from guest import GUEST_SECONDS, Guest, bootstrap
from harness.addresses import is_refused
from harness.checks import check_equal, confirm, eventually, passed, skip, until
from harness.client import request
from harness.machines import Bridge
from harness.paths import ROOT, SKEIN
from harness.sandbox import Sandbox, sandbox
from harness.traffic import Traffic
from harness.upstreams import Handler, Upstream

SITE = "shop.internal"
# Each of these needs something that the unit's hardening could deny.
CONFIG = """
{kind: Defaults, access_log: [{path: /var/log/skein/access.log, format: envoy}]}
---
{kind: Listener, name: http, bind: ":80", protocol: http}
---
{kind: Listener, name: https, bind: ":443", protocol: http, tls: internal}
---
{kind: Cluster, name: shop, endpoints: ["UPSTREAM"]}
---
{kind: VirtualHost, name: shop, domains: [shop.internal], filters: [{wasm: {plugin: showcase}}], routes: [{to: shop}]}
"""
SNAPSHOTS = "snapshot-dir: /var/backups/skein\nsnapshot-interval: 20s\n"
WATCHDOG_SECONDS = 30


class Greeted(Handler):
    """Responds with the header that the plugin sets."""

    def do_GET(self) -> None:
        self.respond(200, self.headers.get("x-greeted", ""))


class Unit:
    """skein.service in the guest."""

    def __init__(self, guest: Guest) -> None:
        self.guest = guest
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    def __getitem__(self, name: str) -> str:
        return self.systemctl("show", "--value", f"--property={name}").strip()

    def systemctl(self, *arguments: str) -> str:
        return self.guest.run("systemctl", *arguments, "skein")

    def skein(self, *arguments: str, stdin: str = "") -> str:
        return self.guest.skein(*arguments, "--data-dir=/var/lib/skein", stdin=stdin)

    def journal(self) -> str:
        return self.guest.run("journalctl", "--unit=skein", "--output=cat")

    def serves(self, scheme: str) -> bool:
        response = request(f"{scheme}://{self.guest.address}/", host=SITE, tls=self.tls, seconds=GUEST_SECONDS)
        check_equal(f"the {scheme} response", (response.status, response.text), (200, "anonymous"))
        return True

    def works(self) -> bool:
        return self.serves("http") and self.serves("https") and self.skein("get", "greeting").strip() == "hello"

    def wait_for_restart(self, cause: Callable[[], object]) -> None:
        previous = self["MainPID"]
        cause()
        until("there is a new process", lambda: self["MainPID"] not in (previous, "0"), GUEST_SECONDS)
        until("the node works", self.works, GUEST_SECONDS)


def build_package(box: Sandbox) -> Path:
    paths = box.run(ROOT / "packaging/build", SKEIN, env={"CARGO_TARGET_DIR": str(box.home)}, seconds=GUEST_SECONDS)
    return Path(paths.splitlines()[0])


def check_installation(unit: Unit) -> None:
    section = (ROOT / "docs/start/install.md").read_text().split("## Debian package")[1]
    install, rest = re.findall(r"(?s)```sh\n(.*?)```", section)[0].split("\n", 1)
    unit.guest.shell(install)
    confirm(unit["ActiveState"] == "inactive", "the package does not start the node")
    unit.guest.shell(rest)
    eventually("the guide's commands found a mesh", lambda: "SYNCED" in unit.skein("status"))
    eventually("systemctl status shows the leader", lambda: "leader" in unit["StatusText"])
    confirm("skein1_" not in unit.journal(), "the journal holds no token")
    unit.skein("put", "greeting", "hello")


def check_hardening(unit: Unit, upstream: Upstream) -> None:
    guest, pid = unit.guest, unit["MainPID"]
    status = dict(re.findall(r"(\w+):\t(\S+)", guest.run("cat", f"/proc/{pid}/status")))
    check_equal("the node's user", status["Uid"], guest.run("id", "-u", "skein").strip())
    check_equal("its capabilities", int(status["CapBnd"], 16), 1 << 10)
    check_equal("NoNewPrivs and Seccomp", (status["NoNewPrivs"], status["Seccomp"]), ("1", "2"))
    passed("the node runs as skein, with only CAP_NET_BIND_SERVICE and a system call filter")
    root = guest.run("findmnt", f"--task={pid}", "--noheadings", "--output=VFS-OPTIONS", "/")
    confirm(root.startswith("ro,"), "its root file system is read-only")

    unit.skein("plugin", "add", "showcase", "/usr/share/doc/skein/config-examples/plugins/showcase/showcase.wasm")
    unit.skein("apply", "-f", "-", "--wait=5m", stdin=CONFIG.replace("UPSTREAM", upstream.address))
    unit.tls.load_verify_locations(cadata=until("there is an internal root", lambda: unit.skein("cert", "root")))
    eventually("ports 80 and 443 serve through a plugin", unit.works)
    eventually("the access log is written", lambda: SITE in guest.run("cat", "/var/log/skein/access.log"))
    guest.shell("cat >>/etc/skein/node.yaml", stdin=SNAPSHOTS)
    unit.systemctl("restart")
    eventually("snapshots are saved", lambda: guest.shell("ls /var/backups/skein/*.skein"))


def check_descriptor_store(unit: Unit) -> None:
    clients = [Traffic(f"{it} requests", lambda it=it: unit.serves(it), 0.3) for it in ("http", "https")]
    for _ in range(2):
        unit.wait_for_restart(lambda: unit.systemctl("restart"))
        for client in clients:
            client.wait_for_successes(5)
    for client in clients:
        client.finish()

    # A kill breaks the requests in flight, so this one is sent afterwards.
    unit.wait_for_restart(lambda: (unit.systemctl("kill", "--signal=KILL"), unit.serves("https")))
    passed("after a kill, the next process serves a client that connected meanwhile")


def check_watchdog(unit: Unit) -> None:
    drop_in = "/run/systemd/system/skein.service.d/watchdog.conf"
    check_equal("the packaged watchdog", unit["WatchdogUSec"], "2min")
    unit.guest.shell(
        f"install -D -m 644 /dev/stdin {drop_in}; systemctl daemon-reload; systemctl restart skein",
        stdin=f"[Service]\nWatchdogSec={WATCHDOG_SECONDS}\n",
    )
    pid, deadline = unit["MainPID"], int(unit["ActiveEnterTimestampMonotonic"]) + WATCHDOG_SECONDS * 10**6
    until("a whole period has passed", lambda: int(unit["WatchdogTimestampMonotonic"]) > deadline, GUEST_SECONDS)
    confirm(unit["MainPID"] == pid, "the watchdog leaves a working node alone")
    unit.wait_for_restart(lambda: (unit.systemctl("kill", "--signal=STOP"), unit.serves("https")))
    confirm("Watchdog timeout" in unit.journal(), "the watchdog replaces a stalled node, and its client is served")


def check_invalid_settings(unit: Unit) -> None:
    unit.guest.shell("echo 'no-such-flag: 1' >>/etc/skein/node.yaml; ! systemctl restart skein")
    check_equal("the unit", [unit[it] for it in ("ActiveState", "ExecMainStatus", "NRestarts")], ["failed", "2", "0"])
    confirm("no-such-flag" in unit.journal(), "an error in node.yaml is logged, and causes no restart loop")
    unit.guest.shell("sed -i /no-such-flag/d /etc/skein/node.yaml; systemctl start skein")


def check_life_cycle(unit: Unit) -> None:
    guest = unit.guest
    guest.reboot()
    eventually("the node works after a reboot", unit.works, GUEST_SECONDS)

    pid = unit["MainPID"]
    guest.shell("apt-get install --yes --reinstall ./target/packages/skein_*.deb")
    confirm(unit["MainPID"] == pid and unit.works(), "reinstalling leaves the node running")
    confirm(SNAPSHOTS in guest.run("cat", "/etc/skein/node.yaml"), "it keeps node.yaml")
    unit.wait_for_restart(lambda: unit.systemctl("restart"))

    guest.shell("apt-get purge --yes skein; test ! -e /usr/bin/skein; test ! -e /etc/skein/node.yaml")
    confirm(all(is_refused(guest.address, port) for port in (80, 443, 2379)), "a purge closes the node's ports")
    guest.shell("id skein; ls /var/backups/skein/*.skein")
    guest.shell("apt-get install --yes ./target/packages/skein_*.deb; systemctl enable --now skein")
    eventually("it keeps the user, the snapshots and the data, which a new installation serves", unit.works)


def main() -> None:
    if platform.machine() != "x86_64":
        skip("the guest runs only x86-64 binaries")
    root = bootstrap()
    with sandbox(isolated=True) as box:
        package, bridge = build_package(box), Bridge(box)
        unit = Unit(Guest(bridge, root))
        try:
            unit.guest.upload(package, f"target/packages/{package.name}")
            check_installation(unit)
            check_hardening(unit, Upstream("shop", bridge.gateway, handler=Greeted))
            check_descriptor_store(unit)
            check_watchdog(unit)
            check_invalid_settings(unit)
            check_life_cycle(unit)
        except Exception:
            box.write("journal.log", unit.guest.attempt("journalctl", "--unit=skein").stdout)
            raise


if __name__ == "__main__":
    main()
