"""Drops or delays packets between loopback addresses, in a network namespace of its own.

Needs root. It works without netem: a routing rule sends them through a TUN device, and a process
writes them back.
"""

import collections
import contextlib
import fcntl
import multiprocessing
import os
import pathlib
import random
import select
import socket
import struct
import subprocess
import time
from collections.abc import Callable, Iterator

from .process import BenchError

DEVICE = "lossy"
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
PACKET_BYTES_MAX = 65_535


def is_isolated() -> bool:
    """Whether this is a new network namespace: one in which not even loopback is up."""
    return not _ip("-oneline link show up")


def start_loopback() -> None:
    """Brings up loopback in a new namespace. Refuses any other, because its routing is changed later."""
    if not is_isolated():
        raise BenchError("this is not a new network namespace")
    _ip("link set lo up")


def dropping(share: float) -> contextlib.AbstractContextManager[None]:
    """Drops this share of all UDP datagrams meanwhile."""
    return _diverting([f"ipproto {socket.IPPROTO_UDP}"], lambda tun: _drop(tun, share))


def delaying(ports: list[int], seconds: float) -> contextlib.AbstractContextManager[None]:
    """Delays the TCP segments from and to these ports meanwhile."""
    selectors = [f"ipproto {socket.IPPROTO_TCP} {end} {port}" for port in ports for end in ("sport", "dport")]
    return _diverting(selectors, lambda tun: _delay(tun, seconds))


@contextlib.contextmanager
def _diverting(selectors: list[str], forward: Callable[[int], None]) -> Iterator[None]:
    """Has `forward` handle the packets that these rules select. Use it once, after `start_loopback`."""
    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH", DEVICE.encode(), IFF_TUN_NO_PI))
    _ip(f"link set {DEVICE} mtu {PACKET_BYTES_MAX} txqueuelen 10000 up")
    settings = {f"{DEVICE}/accept_local": 1, f"{DEVICE}/route_localnet": 1, f"{DEVICE}/rp_filter": 0,
                "all/rp_filter": 0}
    for name, value in settings.items():
        pathlib.Path("/proc/sys/net/ipv4/conf", name).write_text(str(value))
    _ip(f"route add 127.0.0.0/8 dev {DEVICE} src 127.0.0.1 table 100")
    # The rule for local addresses comes first unless it is moved.
    _ip("rule add pref 20 lookup local")
    _ip("rule del pref 0")
    relay = multiprocessing.get_context("fork").Process(target=forward, args=(tun,), daemon=True)
    relay.start()
    for selector in selectors:
        _ip(f"rule add pref 10 iif lo {selector} lookup 100")
    try:
        yield
    finally:
        for _ in selectors:
            _ip("rule del pref 10")
        relay.kill()
        relay.join()
        os.close(tun)


def _drop(tun: int, share: float) -> None:
    # The network must not wait for the nodes' processor time.
    os.nice(-10)
    while True:
        packet = os.read(tun, PACKET_BYTES_MAX)
        if random.random() >= share:
            os.write(tun, packet)


def _delay(tun: int, seconds: float) -> None:
    os.nice(-10)
    queue: collections.deque[tuple[float, bytes]] = collections.deque()
    while True:
        wait = max(queue[0][0] - time.monotonic(), 0) if queue else None
        if select.select([tun], [], [], wait)[0]:
            queue.append((time.monotonic() + seconds, os.read(tun, PACKET_BYTES_MAX)))
        while queue and queue[0][0] <= time.monotonic():
            os.write(tun, queue.popleft()[1])


def _ip(arguments: str) -> str:
    return subprocess.run(["ip", *arguments.split()], check=True, capture_output=True, text=True).stdout
