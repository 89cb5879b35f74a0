"""An ADS client that subscribes and acknowledges as Envoy does, on one plaintext HTTP/2 stream."""

import socket
from collections.abc import Iterator, Sequence

from ..cost.store import DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, RST_STREAM, SETTINGS, WINDOW_UPDATE, _frame
from ..process import BenchError

CLUSTERS, ENDPOINTS, LISTENERS, ROUTES = (f"type.googleapis.com/envoy.config.{name}".encode() for name in (
    "cluster.v3.Cluster", "endpoint.v3.ClusterLoadAssignment", "listener.v3.Listener", "route.v3.RouteConfiguration"))
PING, ACK, INITIAL_WINDOW_SIZE = 6, 1, 4
DEFAULT_WINDOW, LARGE_WINDOW, FRAME_BYTES_MAX, STREAM = 65_535, 1 << 30, 16_384, 1


class Stream:
    """A gRPC call in both directions."""

    def __init__(self, address: str, path: str) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout=60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader, self.received = self.socket.makefile("rb"), bytearray()
        self.windows = {0: DEFAULT_WINDOW, STREAM: DEFAULT_WINDOW}
        fields = {":path": path, ":authority": host, "content-type": "application/grpc", "te": "trailers"}
        head = b"".join(b"\0" + bytes([len(name)]) + name.encode() + bytes([len(value)]) + value.encode()
                        for name, value in fields.items())
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
                            + _frame(SETTINGS, 0, 0, INITIAL_WINDOW_SIZE.to_bytes(2) + LARGE_WINDOW.to_bytes(4))
                            + _frame(WINDOW_UPDATE, 0, 0, LARGE_WINDOW.to_bytes(4))
                            + _frame(HEADERS, END_HEADERS, STREAM, b"\x83\x86" + head))

    def close(self) -> None:
        self.reader.close()
        self.socket.close()

    def send(self, message: bytes) -> None:
        data = len(message).to_bytes(5) + message
        while data:
            while (size := min(len(data), FRAME_BYTES_MAX, *self.windows.values())) <= 0:
                self._read_frame()
            self.socket.sendall(_frame(DATA, 0, STREAM, data[:size]))
            data, self.windows = data[size:], {stream: left - size for stream, left in self.windows.items()}

    def receive(self) -> bytes:
        while len(self.received) < (end := 5 + int.from_bytes(self.received[1:5])):
            self._read_frame()
        message = bytes(self.received[5:end])
        del self.received[:end]
        return message

    def _read_frame(self) -> None:
        head = self.reader.read(9)
        if len(head) < 9 or head[3] in (RST_STREAM, GOAWAY) or (head[3] == HEADERS and head[4] & END_STREAM):
            raise BenchError("the xDS stream has ended")
        kind, flags, payload = head[3], head[4], self.reader.read(int.from_bytes(head[:3]))
        if kind == DATA:
            self.received += payload
        elif kind == WINDOW_UPDATE:
            self.windows[int.from_bytes(head[5:])] += int.from_bytes(payload)
        elif kind == PING and not flags & ACK:
            self.socket.sendall(_frame(PING, ACK, 0, payload))
        elif kind == SETTINGS and not flags & ACK:
            for at in range(0, len(payload), 6):
                if int.from_bytes(payload[at:at + 2]) == INITIAL_WINDOW_SIZE:
                    self.windows[STREAM] += int.from_bytes(payload[at + 2:at + 6]) - DEFAULT_WINDOW
            self.socket.sendall(_frame(SETTINGS, ACK, 0, b""))


class Client:
    """An Envoy that has its whole config once it is constructed."""

    def __init__(self, address: str, is_delta: bool) -> None:
        method = "DeltaAggregatedResources" if is_delta else "StreamAggregatedResources"
        self.stream = Stream(address, f"/envoy.service.discovery.v3.AggregatedDiscoveryService/{method}")
        self.is_delta = is_delta
        self.names: dict[bytes, bytes] = {}
        self.node = _field(1 if is_delta else 2, _field(1, b"bench") + _field(6, b"envoy"))
        self._subscribe(ENDPOINTS, [_find(cluster, 1) for cluster in self._subscribe(CLUSTERS, [])])
        # Of a listener: filter_chains, filters, typed_config, value, rds, route_config_name.
        self._subscribe(ROUTES, [_find(listener, 3, 3, 4, 2, 3, 2) for listener in self._subscribe(LISTENERS, [])])

    def wait_for(self, kind: bytes) -> list[tuple[int, bytes]]:
        """Acknowledges responses until one is of this type, and returns its fields."""
        while True:
            fields = list(_fields(self.stream.receive()))
            last = dict(fields)
            if self.is_delta:
                self.stream.send(_field(2, last[4]) + _field(6, last[5]))
            else:
                self.stream.send(_field(1, last[1]) + self.names[last[4]] + _field(4, last[4]) + _field(5, last[5]))
            if last[4] == kind:
                return fields

    def _subscribe(self, kind: bytes, names: Sequence[bytes]) -> list[bytes]:
        self.names[kind] = b"".join(_field(3, name) for name in names)
        self.stream.send(self.node + self.names[kind] + _field(2 if self.is_delta else 4, kind))
        self.node, path = b"", (2, 2) if self.is_delta else (2,)
        resources = [_find(value, *path) for number, value in self.wait_for(kind) if number == 2]
        if len(resources) < max(len(names), 1):
            raise BenchError(f"{kind.decode()}: only {len(resources)} resources arrived")
        return resources


def _field(number: int, value: bytes) -> bytes:
    head, length = [number << 3 | 2], len(value)
    while length > 0x7f:
        head.append(length & 0x7f | 0x80)
        length >>= 7
    return bytes([*head, length]) + value


def _find(message: bytes, *path: int) -> bytes:
    for wanted in path:
        message = next(value for number, value in _fields(message) if number == wanted)
    return message


def _fields(message: bytes) -> Iterator[tuple[int, bytes]]:
    """The strings and messages in a protobuf message whose other fields are all varints."""
    at = 0

    def varint() -> int:
        nonlocal at
        start = at
        while message[at] & 0x80:
            at += 1
        at += 1
        return sum((byte & 0x7f) << 7 * index for index, byte in enumerate(message[start:at]))

    while at < len(message):
        tag, value = varint(), varint()
        if tag & 7 == 2:
            at += value
            yield tag >> 3, message[at - value:at]
