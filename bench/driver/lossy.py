"""Drops a share of the UDP datagrams between loopback addresses, in a network namespace of its own.

Needs root. It works without netem: a routing rule sends UDP through a TUN device, and a process
writes most of the packets back.
"""

import contextlib
import fcntl
import multiprocessing
import os
import pathlib
import random
import socket
import struct
import subprocess
from collections.abc import Iterator

from .process import BenchError

DEVICE = "lossy"
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
PACKET_BYTES_MAX = 65_535


def is_isolated() -> bool:
    """Whether this is a new network namespace: one in which not even loopback is up."""
    return not _ip("-oneline link show up")


def start_loopback() -> None:
    """Brings up loopback in a new namespace. Refuses any other, because `dropping` changes its routing."""
    if not is_isolated():
        raise BenchError("this is not a new network namespace")
    _ip("link set lo up")


@contextlib.contextmanager
def dropping(share: float) -> Iterator[None]:
    """Drops this share of all UDP datagrams meanwhile. Use it once, after `start_loopback`."""
    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH", DEVICE.encode(), IFF_TUN_NO_PI))
    _ip(f"link set {DEVICE} mtu {PACKET_BYTES_MAX} txqueuelen 10000 up")
    settings = {f"{DEVICE}/accept_local": 1, f"{DEVICE}/route_localnet": 1, f"{DEVICE}/rp_filter": 0,
                "all/rp_filter": 0}
    for name, value in settings.items():
        pathlib.Path("/proc/sys/net/ipv4/conf", name).write_text(str(value))
    _ip(f"route add 127.0.0.0/8 dev {DEVICE} table 100")
    # The rule for local addresses comes first unless it is moved.
    _ip("rule add pref 20 lookup local")
    _ip("rule del pref 0")
    relay = multiprocessing.get_context("fork").Process(target=_relay, args=(tun, share), daemon=True)
    relay.start()
    _ip(f"rule add pref 10 iif lo ipproto {socket.IPPROTO_UDP} lookup 100")
    try:
        yield
    finally:
        _ip("rule del pref 10")
        relay.kill()
        relay.join()
        os.close(tun)


def _relay(tun: int, share: float) -> None:
    # The network must not wait for the nodes' processor time.
    os.nice(-10)
    while True:
        packet = os.read(tun, PACKET_BYTES_MAX)
        if random.random() >= share:
            os.write(tun, packet)


def _ip(arguments: str) -> str:
    return subprocess.run(["ip", *arguments.split()], check=True, capture_output=True, text=True).stdout
