"""An HTTP/3 client on aioquic."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.h3.connection import H3Connection
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection


class Client:
    def __init__(self, ca: Path) -> None:
        settings = QuicConfiguration(alpn_protocols=["h3"], server_name="site.test", cafile=str(ca))
        self.quic = QuicConnection(configuration=settings)
        self.protocol: Any = QuicConnectionProtocol(self.quic)
        self.protocol.quic_event_received = self._receive
        self.http: Any = H3Connection(self.quic)
        self.events: dict[int, asyncio.Queue[Any]] = defaultdict(asyncio.Queue)

    def _receive(self, event: Any) -> None:
        for received in self.http.handle_event(event):
            self.events[received.stream_id].put_nowait(received)

    def start(self, method: str, path: str, fields: dict[str, str] | None = None) -> int:
        stream = int(self.quic.get_next_available_stream_id())
        head = {":method": method, ":scheme": "https", ":authority": "site.test", ":path": path, **(fields or {})}
        self.http.send_headers(stream, [(name.encode(), value.encode()) for name, value in head.items()])
        self.protocol.transmit()
        return stream

    async def finish(self, stream: int, body: str = "") -> tuple[int, str]:
        """Ends the request, and returns the status and the body of the response."""
        self.http.send_data(stream, body.encode(), end_stream=True)
        self.protocol.transmit()
        events: list[Any] = []
        while not (events and events[-1].stream_ended):
            events.append(await asyncio.wait_for(self.events[stream].get(), 120))
        return int(dict(events[0].headers)[b":status"]), b"".join(it.data for it in events[1:]).decode()

    async def get(self, path: str) -> tuple[int, str]:
        return await self.finish(self.start("GET", path))


@contextlib.asynccontextmanager
async def connect(ip: str, port: int, ca: Path) -> AsyncIterator[Client]:
    client = Client(ca)
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(lambda: client.protocol, remote_addr=(ip, port))
    with contextlib.closing(transport):
        client.protocol.connect(transport.get_extra_info("peername"))
        await client.protocol.wait_connected()
        yield client
        client.protocol.close()
