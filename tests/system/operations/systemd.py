#!/usr/bin/env python3
# tier: long
# area: operations
# summary: The Debian package under a real systemd, in a virtual machine, from installation to purge
# needs: root ip unshare /dev/net/tun dpkg-deb strip=apt:binutils debootstrap=apt:debootstrap mke2fs=apt:e2fsprogs
# needs: qemu-system-x86_64=apt:qemu-system-x86 ssh=apt:openssh-client
# takes: 10m
# timeout: 45m
"""Follows docs/start/install.md, and checks what it says about the package and its units.

The guest needs a core to itself: with much less, an emulated debug build misses its TLS handshake timeout.
"""

import re
import ssl
from functools import partial

from guest import GUEST_SECONDS, Guest, bootstrap, build_packages
from harness import checks
from harness.addresses import is_refused
from harness.checks import check_equal, confirm, passed
from harness.client import request
from harness.machines import Bridge
from harness.manual import code_blocks
from harness.paths import ROOT
from harness.sandbox import sandbox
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
SERVICES = "{kind: Service, name: api, user: api}\n---\n{kind: Service, name: web}\n"
# A machine that already has a DNS server of its own.
SITE_RESOLVER = """
systemd-run dnsmasq -k --no-resolv --bind-interfaces --listen-address=127.0.0.2 --local=/#/ --address=/test/192.0.2.1
printf '[Resolve]\\nDNS=127.0.0.2\\nCache=no\\n' >/etc/systemd/resolved.conf
ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
systemctl restart systemd-resolved
"""
SNAPSHOTS = "snapshot-dir: /var/backups/skein\nsnapshot-interval: 20s\n"
WATCHDOG_SECONDS = 45
WATCHDOG_DROP_IN = "/run/systemd/system/skein.service.d/watchdog.conf"
RENEWAL = "skein-renew@scraper"
LOGIN = "/home/scraper/.config/skein/contexts/default"
# As in the guest's /etc/environment, which units do not read. The unit's own timeout is 50 s.
RENEWAL_DROP_IN = "[Service]\nEnvironment=SKEIN_TIMEOUT=45s\n"

until = partial(checks.until, seconds=GUEST_SECONDS)
eventually = partial(checks.eventually, seconds=GUEST_SECONDS)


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
        """Runs a command with a login outside the guest, which is much faster."""
        return self.guest.box.skein(*arguments, "--timeout=2m", stdin=stdin, seconds=GUEST_SECONDS)

    def journal(self, *filters: str) -> str:
        return self.guest.run("journalctl", "--unit=skein", "--output=cat", *filters)

    def serves(self, scheme: str) -> bool:
        response = request(f"{scheme}://{self.guest.address}/", host=SITE, tls=self.tls, seconds=GUEST_SECONDS)
        check_equal(f"the {scheme} response", (response.status, response.text), (200, "anonymous"))
        return True

    def works(self) -> bool:
        return self.serves("http") and self.serves("https") and self.skein("get", "greeting").strip() == "hello"

    def survives(self, signal: str) -> bool:
        """Whether the next process serves a client that connects after the signal."""
        previous = self["MainPID"]
        self.systemctl("kill", f"--signal={signal}")
        return self.serves("https") and self["MainPID"] != previous


class Renewal:
    """skein-renew@.timer, for an ordinary user who runs no command after logging in."""

    def __init__(self, unit: Unit) -> None:
        self.unit, self.guest = unit, unit.guest

    def show(self, suffix: str, name: str) -> str:
        return self.guest.run("systemctl", "show", "--value", f"--property={name}", f"{RENEWAL}.{suffix}").strip()

    def has_run(self) -> bool:
        """Whether the service has run since the boot, and its latest run has succeeded."""
        has_exited = self.show("service", "ExecMainExitTimestampMonotonic") != "0"
        return has_exited and self.show("service", "ActiveState") == "inactive"

    def credentials(self) -> ssl.SSLContext:
        """The login's files as they are now, read as their user."""
        files = [self.guest.run("sudo", "-u", "scraper", "cat", f"{LOGIN}/{it}.pem") for it in ("ca", "cert", "key")]
        tls = ssl.create_default_context(cadata=files[0])
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        tls.load_cert_chain(self.guest.write("scraper.pem", files[1] + files[2]))
        return tls

    def scrapes(self, tls: ssl.SSLContext) -> bool:
        response = request(f"https://{self.guest.address}:9901/metrics", tls=tls, seconds=GUEST_SECONDS)
        return response.status == 200 and "skein_" in response.text

    def is_refused(self, tls: ssl.SSLContext) -> bool:
        try:
            return not self.scrapes(tls)
        except ssl.SSLError:
            return True


def check_installation(unit: Unit) -> None:
    section = (ROOT / "docs/start/install.md").read_text().split("## Debian package")[1]
    install, *start, status = re.findall(r"(?s)```sh\n(.*?)```", section)[0].splitlines()
    unit.guest.shell(install)
    confirm(unit["ActiveState"] == "inactive", "the package does not start the node")
    unit.guest.shell("\n".join(start))
    # The unit has started before the CA exists, and `skein status` fails until then.
    eventually("the guide's commands found a mesh", lambda: "SYNCED" in unit.guest.shell(status))
    eventually("systemctl status shows the leader", lambda: "leader" in unit["StatusText"])
    confirm("skein1_" not in unit.journal(), "the journal holds no token")


def log_in(unit: Unit) -> None:
    create = "skein token create --role admin --data-dir /var/lib/skein"
    unit.skein("login", until("there is a token", lambda: unit.guest.shell(create)).strip())
    unit.skein("put", "greeting", "hello")


def check_hardening(unit: Unit, upstream: Upstream) -> None:
    guest, pid = unit.guest, unit["MainPID"]
    status = dict(re.findall(r"(\w+):\t(\S+)", guest.run("cat", f"/proc/{pid}/status")))
    check_equal("the node's user", status["Uid"], guest.run("id", "-u", "skein").strip())
    check_equal("its capabilities", int(status["CapBnd"], 16), 1 << 10)
    check_equal("NoNewPrivs and Seccomp", (status["NoNewPrivs"], status["Seccomp"]), ("1", "2"))
    passed("the node runs as skein, with only CAP_NET_BIND_SERVICE and a system call filter")
    root = guest.run("findmnt", f"--task={pid}", "--noheadings", "--output=VFS-OPTIONS", "/")
    confirm(root.split()[-1].startswith("ro,"), "its root file system is read-only")

    unit.skein("plugin", "add", "showcase", f"{ROOT}/config-examples/plugins/showcase/showcase.wasm")
    unit.skein("apply", "-f", "-", "--wait=5m", stdin=CONFIG.replace("UPSTREAM", upstream.address))
    unit.tls.load_verify_locations(cadata=until("there is an internal root", lambda: unit.skein("cert", "root")))
    eventually("ports 80 and 443 serve through a plugin", unit.works)
    eventually("the access log is written", lambda: SITE in guest.run("cat", "/var/log/skein/access.log"))
    confirm(guest.run("stat", "--format=%a", "/var/log/skein/access.log").strip() == "640", "its group may read it")


def start_documented_unit(guest: Guest, name: str, page: str, replacements: dict[str, str]) -> None:
    [text] = [it for it in code_blocks(page, replacements) if "[Unit]" in it]
    guest.shell(f"cat >/etc/systemd/system/{name}.service; systemctl enable --now {name}", stdin=text)


def calls_api(guest: Guest) -> bool:
    return guest.shell("skein run web --isolate -- busybox wget -qO- http://api/hostname").strip() == guest.name


def check_services(unit: Unit) -> None:
    guest = unit.guest
    unit.skein("apply", "-f", "-", "--wait=5m", stdin=SERVICES)
    guest.shell(f"useradd --system api{SITE_RESOLVER}")
    server = {"/usr/local/bin/api-server": "busybox httpd -f -p 8000 -h /etc"}
    start_documented_unit(guest, "api", "services/isolation.md", server)
    eventually("the guide's unit runs an isolated service", lambda: calls_api(guest))

    start_documented_unit(guest, "skein-resolved", "services/names.md", {})
    look_up = partial(guest.shell, "getent hosts api.skein; getent hosts intranet.test")
    eventually("systemd-resolved resolves services beside the machine's own DNS server", look_up)
    for restarted in ("skein", "systemd-resolved"):
        guest.run("systemctl", "restart", restarted)
        eventually(f"also after a restart of {restarted}", look_up)


def check_restart(unit: Unit) -> None:
    """Also puts scheduled snapshots and a shorter watchdog into effect."""
    guest = unit.guest
    check_equal("the packaged watchdog", unit["WatchdogUSec"], "2min")
    # systemd follows SIGABRT with SIGCONT. That would let a stopped node accept the waiting client just before it dies.
    guest.shell(
        f"install -D -m 644 /dev/stdin {WATCHDOG_DROP_IN}; systemctl daemon-reload",
        stdin=f"[Service]\nWatchdogSec={WATCHDOG_SECONDS}\nWatchdogSignal=SIGKILL\n",
    )
    guest.shell("cat >>/etc/skein/node.yaml", stdin=SNAPSHOTS)
    clients = [Traffic(f"{it} requests across a restart", partial(unit.serves, it), 0.3) for it in ("http", "https")]
    for client in clients:
        client.wait_for_successes(5)
    unit.systemctl("restart")
    for client in clients:
        client.wait_for_successes(5)
        client.finish()
    eventually("snapshots are saved", lambda: guest.shell("ls /var/backups/skein/*.skein"))


def check_failures(unit: Unit) -> None:
    period_end = int(unit["ActiveEnterTimestampMonotonic"]) + WATCHDOG_SECONDS * 10**6
    until("a whole watchdog period has passed", lambda: int(unit["WatchdogTimestampMonotonic"]) > period_end)
    confirm(unit["NRestarts"] == "0", "the watchdog leaves a working node alone")
    # Two failures soon after a change would quarantine it.
    probation = partial(unit.guest.run, "cat", "/var/lib/skein/config-probation.json")
    until("the config has passed its probation", lambda: '"on_probation":null' in probation())
    confirm(unit.survives("STOP"), "a stalled node is replaced, and a waiting client is served")
    confirm("Watchdog timeout" in unit.journal(), "the journal names the watchdog")
    until("the node works", unit.works)
    confirm(unit.survives("KILL"), "a killed node is replaced, and a waiting client is served")
    until("the node works", unit.works)


def check_invalid_settings(unit: Unit) -> None:
    unit.guest.shell("echo 'no-such-flag: 1' >>/etc/skein/node.yaml; ! systemctl restart skein")
    check_equal("the unit", (unit["ActiveState"], unit["ExecMainStatus"]), ("failed", "2"))
    confirm("no-such-flag" in unit.journal("--priority=err"), "a mistake in node.yaml is logged as an error")
    confirm(unit["RestartPreventExitStatus"] == "2 3", "neither that nor a refused token causes a restart loop")
    unit.guest.shell("sed -i /no-such-flag/d /etc/skein/node.yaml")


def check_renewal(renewal: Renewal) -> None:
    unit, guest = renewal.unit, renewal.guest
    token = unit.skein("token", "create", "--role=monitor").strip()
    guest.shell(f"useradd --create-home scraper; sudo -u scraper skein login {token} --name scraper")
    drop_in = f"/etc/systemd/system/{RENEWAL}.service.d/emulation.conf"
    guest.shell(f"install -D -m 644 /dev/stdin {drop_in}; systemctl daemon-reload", stdin=RENEWAL_DROP_IN)
    guest.run("systemctl", "enable", "--now", f"{RENEWAL}.timer")
    eventually("the renewal timer runs its service at once", renewal.has_run)

    first, certificate = renewal.credentials(), guest.run("cat", f"{LOGIN}/cert.pem")
    confirm(renewal.scrapes(first), "the login's files read the metrics")
    unit.skein("ca", "rotate", "--now")
    eventually("a rotation of the CA invalidates those files", lambda: renewal.is_refused(first))
    eventually("a later run renews the certificate", lambda: guest.run("cat", f"{LOGIN}/cert.pem") != certificate)
    eventually("the new files read the metrics", lambda: renewal.scrapes(renewal.credentials()))
    check_equal("the files of other users", guest.run("find", f"{LOGIN}/", "!", "-user", "scraper"), "")
    until("the node works", unit.works)


def check_failed_renewal(renewal: Renewal) -> None:
    journal = partial(renewal.guest.run, "journalctl", f"--unit={RENEWAL}.service", "--output=cat")
    confirm("ETCDCTL" not in journal() and "Finished" not in journal(), "a renewal that succeeds logs nothing")
    renewal.unit.skein("identity", "revoke", "scraper")
    eventually("the journal reports a revoked login", lambda: "was revoked" in journal("--priority=err"))


def check_life_cycle(unit: Unit, renewal: Renewal) -> None:
    guest = unit.guest
    guest.reboot()
    eventually("the node works after a reboot", unit.works)
    eventually("so do the service and its name", lambda: calls_api(guest) and guest.run("getent", "hosts", "api.skein"))
    eventually("so does the renewal timer", renewal.has_run)
    check_failed_renewal(renewal)

    pid = unit["MainPID"]
    guest.shell("apt-get install --yes --reinstall ./target/packages/skein_*.deb")
    confirm(unit["MainPID"] == pid and unit.works(), "reinstalling leaves the node running")
    confirm(SNAPSHOTS in guest.run("cat", "/etc/skein/node.yaml"), "it keeps node.yaml")

    guest.shell("apt-get purge --yes skein; test ! -e /usr/bin/skein; test ! -e /etc/skein/node.yaml")
    confirm(all(is_refused(guest.address, port) for port in (80, 443, 2379)), "a purge closes the node's ports")
    guest.shell("! ls /etc/systemd/system/timers.target.wants/skein-*")
    confirm(renewal.show("timer", "ActiveState") == "inactive", "it stops and disables the renewal timer")
    guest.shell("id skein; ls /var/backups/skein/*.skein")
    guest.shell("apt-get install --yes ./target/packages/skein_*.deb; systemctl enable --now skein")
    eventually("it keeps the user, the snapshots and the data, which a new installation serves", unit.works)


def main() -> None:
    root = bootstrap("systemd-resolved", "dnsmasq-base", "busybox-static")
    with sandbox(isolated=True) as box:
        package, bridge = build_packages(box)[0], Bridge(box)
        unit = Unit(Guest(bridge, root))
        renewal = Renewal(unit)
        try:
            unit.guest.upload(package, f"target/packages/{package.name}")
            check_installation(unit)
            log_in(unit)
            check_hardening(unit, Upstream("shop", bridge.gateway, handler=Greeted))
            check_services(unit)
            check_renewal(renewal)
            check_restart(unit)
            check_failures(unit)
            check_invalid_settings(unit)
            check_life_cycle(unit, renewal)
        except Exception:
            box.write("journal.log", unit.guest.attempt("journalctl", "--unit=skein*").stdout)
            raise


if __name__ == "__main__":
    main()
