# part-of: silent-machines
"""The upstream: `application.py NAME PORT BACKLOG HEALTH_STATUS`. Each response starts with NAME.

It prints the `id` of each POST when the head arrives. SIGUSR1 makes it send `wake` on all its streams.
"""

import asyncio
import base64
import contextlib
import hashlib
import signal
import sys
from collections.abc import Callable
from urllib.parse import parse_qsl

NAME, PORT, BACKLOG, HEALTH_STATUS = sys.argv[1:]
# RFC 6455, section 1.3.
WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"

streams: set[Callable[[str], None]] = set()


async def hold(reader: asyncio.StreamReader, send: Callable[[str], None], ticks: bool) -> None:
    send(NAME)
    streams.add(send)
    try:
        while not reader.at_eof():
            try:
                await asyncio.wait_for(reader.read(4096), 1 if ticks else None)
            except TimeoutError:
                send("tick")
    finally:
        streams.remove(send)


async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    headers = {name.lower(): value for name, _, value in (it.partition(": ") for it in lines)}
    method, target, _ = line.split()
    path, _, query = target.partition("?")
    options = dict(parse_qsl(query))
    if method == "POST":
        print(options["id"], flush=True)
    if path == "/websocket":
        accept = base64.b64encode(hashlib.sha1((headers["sec-websocket-key"] + WEBSOCKET_GUID).encode()).digest())
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n")
        writer.write(b"sec-websocket-accept: %s\r\n\r\n" % accept)
        await hold(reader, lambda text: writer.write(bytes([0x81, len(text)]) + text.encode()), ticks=False)
    elif path == "/events":
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
        chunk = "{:x}\r\ndata: {}\n\n\r\n".format
        await hold(reader, lambda text: writer.write(chunk(len(text) + 8, text).encode()), ticks="busy" in options)
    else:
        await asyncio.sleep(float(options.get("work", 0)))
        await reader.readexactly(int(headers.get("content-length", 0)))
        status = HEALTH_STATUS if path == "/healthz" else "200"
        writer.write(f"HTTP/1.1 {status} Status\r\ncontent-length: {len(NAME)}\r\n\r\n{NAME}".encode())


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
        while True:
            await respond(reader, writer)


def wake() -> None:
    for send in streams:
        send("wake")


async def main() -> None:
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, wake)
    server = await asyncio.start_server(serve, "0.0.0.0", int(PORT), backlog=int(BACKLOG))
    print("listening", file=sys.stderr, flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
