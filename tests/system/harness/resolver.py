"""A mock of a network's DNS server."""

import socket
import threading
import time


def start_resolver(ip: str, hosts: dict[str, str], ttl: int = 5) -> list[float]:
    """Serves the current IPv4 address of each name in `hosts` over UDP, in a thread.

    Returns a list that grows by the monotonic time of each response with an address.
    """
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((ip, 53))
    names = {"".join(chr(len(it)) + it for it in name.split(".")).encode(): name for name in hosts}
    lookups: list[float] = []

    def serve() -> None:
        while True:
            query, client = server.recvfrom(512)
            question = query[12 : query.index(0, 12) + 5]
            name, record = names.get(question[:-5].lower()), b""
            if name and question.endswith(b"\0\1\0\1"):
                record = bytes.fromhex(f"c00c 0001 0001 {ttl:08x} 0004") + socket.inet_aton(hosts[name])
                lookups.append(time.monotonic())
            header = query[:2] + bytes([0x81, 0x80 if name else 0x83, 0, 1, 0, bool(record), 0, 0, 0, 0])
            server.sendto(header + question + record, client)

    threading.Thread(target=serve, daemon=True).start()
    return lookups
