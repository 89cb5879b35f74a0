"""A mock of a network's DNS server."""

import socket
import threading


def start_resolver(ip: str, hosts: dict[str, str]) -> None:
    """Serves the IPv4 address of each host name over UDP, in a thread."""
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((ip, 53))
    addresses = {"".join(chr(len(it)) + it for it in name.split(".")).encode(): to for name, to in hosts.items()}

    def serve() -> None:
        while True:
            query, client = server.recvfrom(512)
            question = query[12 : query.index(0, 12) + 5]
            address, record = addresses.get(question[:-5].lower()), b""
            if address and question.endswith(b"\0\1\0\1"):
                record = bytes.fromhex("c00c 0001 0001 00000005 0004") + socket.inet_aton(address)
            header = query[:2] + bytes([0x81, 0x80 if address else 0x83, 0, 1, 0, bool(record), 0, 0, 0, 0])
            server.sendto(header + question + record, client)

    threading.Thread(target=serve, daemon=True).start()
