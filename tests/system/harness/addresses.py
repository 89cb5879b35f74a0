"""Addresses on a check's loopback interface."""

import random
import socket


def loopback_block() -> str:
    """The first three bytes of a random /24, whose ports are all free."""
    return f"127.{random.randrange(128, 255)}.{random.randrange(255)}"


class Ports(dict[str, int]):
    """A free port for each name that is looked up. No port is handed out twice."""

    _handed_out: set[int] = set()

    def __init__(self, ip: str = "127.0.0.1", kind: socket.SocketKind = socket.SOCK_STREAM) -> None:
        super().__init__()
        self.ip, self.kind = ip, kind

    def address(self, name: str) -> str:
        return f"{self.ip}:{self[name]}"

    def __missing__(self, name: str) -> int:
        while name not in self:
            with socket.socket(type=self.kind) as probe:
                probe.bind((self.ip, 0))
                if (port := probe.getsockname()[1]) not in self._handed_out:
                    self._handed_out.add(port)
                    self[name] = port
        return self[name]


def is_refused(ip: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((ip, port)) != 0
