"""Machines: network namespaces with host names, on one bridge."""

from .checks import check
from .hosts import Host
from .isolation import is_isolated
from .sandbox import Sandbox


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
        self.bridge, self.address = bridge, f"{bridge.subnet}.{number}"
        box.cleanup.callback(self.kill_all)
        hold = f"echo {name} > /proc/sys/kernel/hostname && echo created && exec sleep infinity"
        holder = box.start(f"{name}-namespaces", "unshare", "--net", "--uts", "sh", "-c", hold)
        holder.wait_for("created")
        self.enter = ("nsenter", f"--target={holder.pid}", "--net", "--uts")
        box.ip(f"link add name to-{name} type veth peer name eth0 netns {holder.pid}")
        self.connect()
        self.ip("link set lo up")
        self.ip("link set eth0 up")
        self.ip(f"address add {self.address}/24 dev eth0")
        self.ip(f"route add default via {bridge.gateway}")

    def connect(self) -> None:
        self.bridge.box.ip(f"link set to-{self.name} master {Bridge.DEVICE} up")

    def disconnect(self) -> None:
        """Silently drops all packets from and to the machine."""
        self.bridge.box.ip(f"link set to-{self.name} nomaster")

    def power_off(self) -> None:
        """Kills its processes so that no peer gets a reset. `connect` makes the machine usable again."""
        self.disconnect()
        self.kill_all()
