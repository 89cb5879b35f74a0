# part-of: silent-machines
"""The upstream: `application.py NAME PORT BACKLOG HEALTH_STATUS`. Each response starts with NAME.

It prints the `id` of each request when the head arrives. SIGUSR1 makes it send `wake` on all its streams.
A working directory with a file `status` is a release: its pages have that status, and name the directory.
With the status 0, they never respond.
"""

import asyncio
import base64
import contextlib
import hashlib
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from urllib.parse import parse_qsl

NAME, PORT, BACKLOG, HEALTH_STATUS = sys.argv[1:]
# RFC 6455, section 1.3.
WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
STATUS_FILE = Path("status")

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
    if "id" in options:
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
        status, body = (STATUS_FILE.read_text(), f"{NAME} {Path.cwd().name}") if STATUS_FILE.exists() else ("200", NAME)
        status = HEALTH_STATUS if path == "/healthz" else status
        if status == "0":
            await reader.read()
            return
        head = f"HTTP/1.1 {status} Status\r\ncontent-length: {len(body)}\r\nx-body: {body}\r\n\r\n"
        writer.write((head + body * (method != "HEAD")).encode())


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
