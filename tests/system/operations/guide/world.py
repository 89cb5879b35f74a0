"""The reader's machines, and what a page needs from the check."""

import os
import shlex
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from harness.checks import until
from harness.machines import Bridge
from harness.paths import ROOT, TOOLS
from harness.sandbox import Sandbox
from harness.servers import Server
from shell import Shell

NUMBERS = {"m1": 1, "m2": 2, "m3": 3, "m4": 4, "laptop": 100}
SITE = "shop.example.com"
# Debian's directories, and then the programs that tests/system/run has installed.
PATH = ":".join(
    ["/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"]
    + [it for it in os.environ["PATH"].split(":") if it.startswith(str(TOOLS)) and "/python/" not in it]
)
SSH = """#!/bin/sh
while case $1 in -[lpo]) shift ;; -*) ;; *) false ;; esac; do shift; done
host=$1
shift
case $host in
{machines}
  *) echo "ssh: Could not resolve hostname $host" >&2; exit 255 ;;
esac
"""
CONTROL = """Package: skein
Version: {version}
Architecture: all
Maintainer: The Skein maintainers
Description: the package of packaging/build, with a link to the binary
"""


class World:
    """Debian machines on 10.0.0.0/24. The check itself is at `bridge.gateway`, which is also their DNS server.

    `world["m1"]` runs commands as the reader, and `world["m1"].root` as root. Each has the real apt, dpkg, sudo and
    scp, and stand-ins for `ssh HOST COMMAND`, systemctl, journalctl and reboot.
    """

    def __init__(self, box: Sandbox) -> None:
        self.box, self.bridge = box, Bridge(box, "10.0.0")
        hosts = {name: f"10.0.0.{number}" for name, number in NUMBERS.items()} | {SITE: "10.0.0.1"}
        self.machines = {name: Server(self.bridge, number, name, hosts, PATH) for name, number in NUMBERS.items()}
        self.laptop, self.servers = self["laptop"], [self[it] for it in ("m1", "m2", "m3")]
        for machine in self.machines.values():
            self._set_up(machine)
        self.shells = {name: Shell(machine) for name, machine in self.machines.items()}
        # The token that a command printed last, which the reader pastes for `skein1_…`.
        self.token = ""
        # What the latest command printed.
        self.output = ""

    def __getitem__(self, name: str) -> Server:
        return self.machines[name]

    def add_host(self, name: str, address: str) -> None:
        """Adds a line to /etc/hosts on every machine."""
        for machine in self.machines.values():
            machine.root.run("tee", "-a", "/etc/hosts", stdin=f"{address} {name}\n")

    def fire_timers(self) -> None:
        """Runs the service of each active timer, which must succeed."""
        for machine in self.machines.values():
            machine.root.run("systemctl", "fire-timers")

    def wait_until_synced(self, *names: str) -> None:
        """Waits until the mesh has exactly these nodes, by default the three servers, and all are SYNCED."""
        expected = dict.fromkeys(names or ("m1", "m2", "m3"), "SYNCED")

        def is_synced() -> bool:
            return {it["name"]: it["state"] for it in self.laptop.json("status")["nodes"]} == expected

        until(f"{', '.join(expected)} are SYNCED", is_synced)

    def build_package(self, deb: Path, program: Path) -> None:
        """Stands in for packaging/build, which takes minutes, with the same units, config and maintainer scripts."""
        root, packaging = self.box.home / "package", ROOT / "packaging"
        shutil.rmtree(root, ignore_errors=True)
        for target, files in {
            "DEBIAN": (packaging / "deb").iterdir(),
            "etc/skein": [packaging / "node.yaml"],
            "usr/lib/systemd/system": [*packaging.glob("*.service"), *packaging.glob("*.timer")],
            "usr/share/doc/skein": [packaging / "node.yaml", packaging / "keepalived.conf"],
            "usr/bin": [],
        }.items():
            (root / target).mkdir(parents=True)
            for file in files:
                shutil.copy(file, root / target)
        for script in (root / "DEBIAN").iterdir():
            script.chmod(0o755)
        for name in ("docs", "config-examples"):
            (root / "usr/share/doc/skein" / name).symlink_to(ROOT / name)
        (root / "usr/bin/skein").symlink_to(program)
        (root / "DEBIAN/conffiles").write_text("/etc/skein/node.yaml\n")
        (root / "DEBIAN/control").write_text(CONTROL.format(version=self.version_of(program)))
        self.laptop.run("mkdir", "-p", deb.parent)
        self.laptop.run("dpkg-deb", "--root-owner-group", "--build", root, deb)

    def version_of(self, program: Path) -> str:
        return self.box.run(program, "--version").split()[1]

    def _set_up(self, machine: Server) -> None:
        for program in ("/usr/bin/systemctl", "/usr/bin/journalctl", "/usr/sbin/reboot", "/usr/sbin/poweroff"):
            machine.install(program, Path(__file__).with_name("systemctl.py").read_text(), "755")
        cases = (
            f'  {name}) exec sudo env -i HOME={it.home} PATH="$PATH" {shlex.join(it.enter)} sh -c "$*" ;;'
            for name, it in self.machines.items()
        )
        machine.install("/usr/bin/ssh", SSH.format(machines="\n".join(cases)), "755")
        machine.install("/usr/local/bin/scp", '#!/bin/sh\nexec /usr/bin/scp -O "$@"\n', "755")
        machine.install("/etc/resolv.conf", f"nameserver {self.bridge.gateway}\n")
        # userdel sees the processes of all machines, so their system users need different ids.
        first = 200 + 100 * list(NUMBERS).index(machine.name)
        machine.root.run("tee", "-a", "/etc/login.defs", stdin=f"SYS_UID_MIN {first}\nSYS_UID_MAX {first + 99}\n")
        # The sandbox prints the end of each log in this directory after a failure.
        journal = self.box.home / f"{machine.name}-journal"
        journal.mkdir()
        # Without package lists, triggers and other packages, apt is quick and has nothing to download.
        script = f"""
        mkdir -p /run/systemd/system /run/systemd/stand-in
        rm -rf /var/log/journal && ln -s {journal} /var/log/journal
        for directory in /var/lib/apt /var/lib/dpkg /var/cache/apt /etc/apt; do mount -t tmpfs tmpfs $directory; done
        cd /var/lib/dpkg && mkdir info updates && touch status
        cd /etc/apt && mkdir apt.conf.d preferences.d sources.list.d && touch sources.list
        echo 'Dpkg::Use-Pty "false"; Binary::apt::Dpkg::Progress-Fancy "false"; quiet "1";' >apt.conf.d/plain
        """
        machine.root.run("sh", "-ec", script)


Hook = Callable[[World], object]


@dataclass(frozen=True)
class Page:
    """What a page needs besides its own commands.

    A key, or an item, is the beginning of a command with its prompt, such as `laptop$ skein get`. It applies to each
    command of the page that begins like that, and at least one must.
    """

    # Pages that a run of this page alone must follow too, besides those that create the mesh.
    builds_on: Sequence[str] = ()
    # Starts the stand-ins, before the page's first command.
    prepare: Hook | None = None
    # Checks that what the page set up works. It runs after the page, and again after the last page.
    verify: Hook | None = None
    # Checks the effect of the section "Undo".
    verify_undone: Hook | None = None
    # Whether the page starts from the state that its "Undo" leaves, whereas the other pages need the state that it ends
    # in. The check then follows "Undo" before the page too, and follows the page again after the final "Undo".
    starts_undone: bool = False
    before: Mapping[str, Hook] = field(default_factory=dict)
    after: Mapping[str, Hook] = field(default_factory=dict)
    # Commands that the check does not run, each with the reason. Their hooks do run.
    not_run: Mapping[str, str] = field(default_factory=dict)
    # Commands that must exit with an error.
    fails: Sequence[str] = ()
    # Commands that are safe to repeat until they print what the page shows, besides those in reader.OBSERVES.
    repeats: Sequence[str] = ()
    # Commands for a second terminal. At the end of their section, the check compares their output and presses Ctrl-C.
    background: Sequence[str] = ()
    # Text in the page's commands and files, such as an example id, with a function that returns the reader's own.
    replace: Mapping[str, Callable[[World], str]] = field(default_factory=dict)
