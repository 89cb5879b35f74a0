"""Machines: network namespaces with host names, on one bridge."""

import contextlib
import os
import signal
from pathlib import Path

from .checks import check
from .hosts import Host
from .isolation import is_isolated
from .sandbox import Sandbox

USER_ID = 1000


class Bridge:
    """A /24 network. The check itself is on it, at `gateway`."""

    DEVICE = "bridge0"

    def __init__(self, box: Sandbox, subnet: str = "10.88.0") -> None:
        check(is_isolated(), "a bridge needs sandbox(isolated=True)")
        self.box, self.subnet, self.gateway = box, subnet, f"{subnet}.254"
        # Without a fixed address, a bridge changes its own as ports come and go.
        box.ip(f"link add name {self.DEVICE} address 02:00:00:00:00:fe up type bridge")
        box.ip(f"address add {self.gateway}/24 dev {self.DEVICE}")


class Machine(Host):
    """A host on the bridge, whose address ends in `number`. Its name is m<number> by default."""

    def __init__(self, bridge: Bridge, number: int, name: str = "") -> None:
        name, box = name or f"m{number}", bridge.box
        super().__init__(name, box.home / name, box.environment)
        self.bridge = bridge
        hold = f"hostname {name} && echo created && exec sleep infinity"
        holder = box.start(f"{name}-namespaces", "unshare", "--net", "--uts", "sh", "-c", hold)
        holder.wait_for("created")
        self._namespace = Path(f"/proc/{holder.pid}/ns/net")
        box.cleanup.callback(self.kill_all)
        self.enter = ("nsenter", f"--target={holder.pid}", "--net", "--uts")
        box.ip(f"link add name to-{name} type veth peer name eth0 netns {holder.pid}")
        self.connect()
        self.ip("link set lo up")
        self.renumber(number)

    def renumber(self, number: int) -> None:
        """Replaces its address on the bridge. A default route on another interface stays."""
        self.address = f"{self.bridge.subnet}.{number}"
        self.ip("-4 address flush dev eth0")
        # A machine that replaces another at its address is reachable at once, despite the others' ARP caches.
        self.ip(f"link set eth0 address 02:00:00:00:00:{number:02x} up")
        self.ip(f"address add {self.address}/24 dev eth0")
        if not self.ip("route show default"):
            self.ip(f"route add default via {self.bridge.gateway}")

    def drop_privileges(self) -> None:
        """Runs all further commands as an ordinary user without capabilities, who owns the home directory."""
        if Path("/proc/self/uid_map").read_text().split()[2] == "1":
            # An ordinary user started the check, and is root only in its user namespace.
            self.enter += ("unshare", f"--map-user={USER_ID}", f"--map-group={USER_ID}")
        else:
            os.chown(self.home, USER_ID, USER_ID)
            self.enter += ("setpriv", f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups", "--inh-caps=-all")
        status = self.run("cat", "/proc/self/status")
        check(f"Uid:\t{USER_ID}\t" in status and f"CapPrm:\t{0:016}" in status, f"{self.name} has privileges: {status}")

    def connect(self) -> None:
        self.bridge.box.ip(f"link set to-{self.name} master {Bridge.DEVICE} up")

    def disconnect(self) -> None:
        """Silently drops all packets from and to the machine."""
        self.bridge.box.ip(f"link set to-{self.name} nomaster")

    def power_off(self) -> None:
        """Kills its processes so that no peer gets a reset. `connect` makes the machine usable again."""
        self.disconnect()
        self.kill_all()

    def kill_all(self) -> None:
        """Also kills descendants that have left their process group. /proc lists only this check's processes."""
        super().kill_all()
        for namespace in {it / "ns/net" for it in Path("/proc").glob("[0-9]*")} - {self._namespace}:
            with contextlib.suppress(OSError):
                if namespace.samefile(self._namespace):
                    os.kill(int(namespace.parts[2]), signal.SIGKILL)
