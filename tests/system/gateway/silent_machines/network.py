"""Drops packets on the bridge, where no sender notices and ARP still works, and watches a node's attempts."""

import asyncio
import contextlib
import socket
import struct
import time
from collections.abc import Iterable, Iterator

from harness.machines import Machine
from harness.sandbox import Sandbox
from scenario import Scenario

ETH_P_ALL, ETH_P_IP, SYN = 3, 0x0800, 2
CONNECT_TIMEOUT = 5


def drop(box: Sandbox, matches: Iterable[str]) -> None:
    """Replaces all rules in one step. The clients' packets are not forwarded, so none of them is dropped."""
    rules = "".join(f"{it} drop\n" for it in matches)
    chain = f"chain forward {{\ntype filter hook forward priority 0\n{rules}}}"
    box.run("nft", "-f", "-", stdin=f"flush ruleset\ntable bridge faults {{\n{chain}\n}}\n")


def around(machines: Iterable[Machine]) -> list[str]:
    return [f"ip {side} {it.address}" for it in machines for side in ("saddr", "daddr")]


def between(node: Machine, machine: Machine, port: int, scenario: Scenario) -> list[str]:
    outbound = f"ip saddr {node.address} ip daddr {machine.address}"
    inbound = f"ip saddr {machine.address} ip daddr {node.address}"
    if scenario.fault == "loss":
        return [f"{it} numgen random mod 20 == 0" for it in (outbound, inbound)]
    return {
        "all": [outbound, inbound],
        "outbound": [outbound],
        "inbound": [inbound],
        "port": [f"{outbound} tcp dport {port}", f"{inbound} tcp sport {port}"],
    }[scenario.drops]


@contextlib.contextmanager
def first_failures(node: Machine, port: int, times: dict[str, float]) -> Iterator[None]:
    """Lowers the time of each silent address in `times` to that of the node's first write or failed connect to it."""

    def read() -> None:
        packet, (_, protocol, *_) = tap.recvfrom(128)
        if protocol != ETH_P_IP or packet[9] != socket.IPPROTO_TCP:
            return
        length, address, destination, offset, flags = struct.unpack_from("!2xH12x4s2xH8xBB", packet)
        has_data = length > 20 + 4 * (offset >> 4)
        if (ip := socket.inet_ntoa(address)) in times and destination == port and (has_data or flags & SYN):
            times[ip] = min(times[ip], time.monotonic() + (0 if has_data else CONNECT_TIMEOUT))

    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as tap:
        tap.bind((f"to-{node.name}", ETH_P_ALL))
        asyncio.get_running_loop().add_reader(tap, read)
        try:
            yield
        finally:
            asyncio.get_running_loop().remove_reader(tap)
