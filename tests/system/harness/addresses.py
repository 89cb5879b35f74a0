"""Addresses on a check's loopback interface."""

import errno
import random
import socket
from pathlib import Path


def loopback_block() -> str:
    """The first three bytes of a random /24, whose ports are all free."""
    return f"127.{random.randrange(128, 255)}.{random.randrange(255)}"


def _unassigned_ports() -> range:
    """Ports that the kernel does not assign, so that no bind to port 0 takes one before its user binds it."""
    low, high = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    outside = (range(high + 1, 65536), range(1024, low))
    return next((ports for ports in outside if len(ports) >= 1000), range(1024, 65536))


class Ports(dict[str, int]):
    """A free port for each name that is looked up. No port is handed out twice."""

    _handed_out: set[int] = set()

    def __init__(self, ip: str = "127.0.0.1", kind: socket.SocketKind = socket.SOCK_STREAM) -> None:
        super().__init__()
        self.ip, self.kind = ip, kind

    def address(self, name: str) -> str:
        return f"{self.ip}:{self[name]}"

    def __missing__(self, name: str) -> int:
        candidates = list(set(_unassigned_ports()) - self._handed_out)
        random.shuffle(candidates)
        for port in candidates:
            with socket.socket(type=self.kind) as probe:
                try:
                    probe.bind((self.ip, port))
                except OSError as error:
                    if error.errno != errno.EADDRINUSE:
                        raise
                    continue
            self._handed_out.add(port)
            return self.setdefault(name, port)
        raise OSError(f"no port is free on {self.ip}")


def is_refused(ip: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((ip, port)) != 0
