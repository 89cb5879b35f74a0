"""A wide-area network in user space, so that the kernel needs no netem. Each machine's only interface is a TUN."""

import fcntl
import heapq
import os
import random
import select
import socket
import struct
import threading
import time

from harness.hosts import Host
from harness.sandbox import Sandbox

MTU, LOSS = 1380, 0.01
# By site: the first three bytes of its private and its public addresses.
SUBNETS = {
    "east": ("10.1.0", "192.0.2"),
    "west": ("10.2.0", "198.51.100"),
    "north": ("10.3.0", "203.0.113"),
    "office": ("192.168.1", "198.18.0"),
}
ROUND_TRIP_MS = {
    ("east", "north"): 30,
    ("east", "west"): 150,
    ("north", "west"): 120,
    ("east", "office"): 30,
    ("north", "office"): 50,
    ("office", "west"): 150,
}
# No machine reaches its own public address. In this site, it does not reach those of its neighbours either.
WITHOUT_HAIRPINNING = "west"
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
PROTOCOLS = {6: "TCP", 17: "UDP"}
CHECKSUM_OFFSETS = {"TCP": 36, "UDP": 26}


class SiteMachine(Host):
    """A machine with a name such as east1. Its firewall admits `open_ports`, and the replies to its own packets."""

    def __init__(self, box: Sandbox, name: str, open_ports: set[tuple[str, int]]) -> None:
        super().__init__(name, box.home / name, box.environment)
        self.site, self.open_ports = name[:-1], open_ports
        self.address, self.public = (f"{subnet}.{name[-1]}" for subnet in SUBNETS[self.site])
        self.flows: set[tuple[str, int, str, int]] = set()
        hold = f"echo {name} > /proc/sys/kernel/hostname && echo created && exec sleep infinity"
        holder = box.start(f"{name}-namespaces", "unshare", "--net", "--uts", "sh", "-c", hold)
        holder.wait_for("created")
        box.cleanup.callback(self.kill_all)
        self.enter = ("nsenter", f"--target={holder.pid}", "--net", "--uts")
        self.device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(self.device, TUNSETIFF, struct.pack("16sH22x", b"eth0", IFF_TUN | IFF_NO_PI))
        box.ip(f"link set eth0 netns {holder.pid}")
        self.ip("link set lo up")
        self.ip(f"link set eth0 mtu {MTU} up")
        self.ip(f"address add {self.address}/24 dev eth0")
        self.ip("route add default dev eth0")


def translate(packet: bytes, source: str, destination: str) -> bytes:
    """Replaces both addresses, and adjusts the checksums (RFC 1624)."""
    result = bytearray(packet)
    result[12:20] = socket.inet_aton(source) + socket.inet_aton(destination)
    change = int.from_bytes(packet[12:20], "big") - int.from_bytes(result[12:20], "big")
    for offset in 10, CHECKSUM_OFFSETS[PROTOCOLS[packet[9]]]:
        (checksum,) = struct.unpack_from("!H", packet, offset)
        struct.pack_into("!H", result, offset, (checksum + change) % 0xFFFF or 0xFFFF)
    return bytes(result)


class Network:
    """Forwards TCP and UDP over IPv4. It drops fragments, and never sends an ICMP error."""

    def __init__(self, machines: list[SiteMachine]) -> None:
        self.cut_off: str | None = None
        self.fragments = 0
        self._by_device = {it.device: it for it in machines}
        self._by_address = {address: it for it in machines for address in (it.address, it.public)}
        self._in_flight: list[tuple[float, int, bytes]] = []
        self._random = random.Random(1)
        threading.Thread(target=self._forward, daemon=True).start()

    def _forward(self) -> None:
        while True:
            wait = max(0, self._in_flight[0][0] - time.monotonic()) if self._in_flight else None
            try:
                for device in select.select(list(self._by_device), [], [], wait)[0]:
                    self._route(self._by_device[device], os.read(device, MTU))
                while self._in_flight and self._in_flight[0][0] <= time.monotonic():
                    os.write(*heapq.heappop(self._in_flight)[1:])
            except OSError:
                # The check has ended, and the devices are gone.
                return

    def _route(self, sender: SiteMachine, packet: bytes) -> None:
        protocol, address = PROTOCOLS.get(packet[9]), socket.inet_ntoa(packet[16:20])
        receiver = self._by_address.get(address)
        if packet[0] != 0x45 or not protocol or not receiver or receiver is sender:
            return
        if int.from_bytes(packet[6:8], "big") & 0x3FFF:
            self.fragments += 1
            return
        source_port, port = struct.unpack_from("!HH", packet, 20)
        is_public, delay = address == receiver.public, 0.0
        if sender.site != receiver.site:
            if not is_public or self.cut_off in (sender.site, receiver.site) or self._random.random() < LOSS:
                return
            delay = ROUND_TRIP_MS[min(sender.site, receiver.site), max(sender.site, receiver.site)] / 2000
        elif is_public and sender.site == WITHOUT_HAIRPINNING:
            return
        sender.flows.add((protocol, source_port, receiver.name, port))
        if (protocol, port) in receiver.open_ports or (protocol, port, sender.name, source_port) in receiver.flows:
            packet = translate(packet, sender.public, receiver.address) if is_public else packet
            heapq.heappush(self._in_flight, (time.monotonic() + delay, receiver.device, packet))
