# part-of: greedy-clients
"""The greedy clients. Each runs as `greedy.py KIND CA PASSWORD COUNT SERVER...` until it is killed.

It prints "saturated" once it has taken all that it can get.
"""

import asyncio
import base64
import contextlib
import itertools
import json
import resource
import socket
import ssl
import sys

USER = "hog"
LARGE_PREFIX = "hog/large/"
VALUE_BYTES = 1_000_000
# 2 Mbit/s.
SLOW_READ_BYTES, SLOW_READ_SECONDS = 25_000, 0.1
RETRY_SECONDS = 1
# The connections that are opened together.
BATCH = 100
# A server that takes longer to respond is limiting the client.
LIMITED_SECONDS = 5
NETWORK_ERRORS = (OSError, asyncio.IncompleteReadError)


class Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, password: str) -> None:
        self.reader, self.writer, self.password = reader, writer, password
        self.headers: dict[str, str] = {}

    def send(self, method: str, target: str, body: bytes = b"", **headers: str) -> None:
        login = base64.b64encode(f"{USER}:{self.password}".encode()).decode()
        headers = {"host": "store", "authorization": f"Basic {login}", "content_length": str(len(body)), **headers}
        lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
        self.writer.write(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + body)

    async def read_head(self) -> int:
        status, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        self.headers = {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}
        return int(status.split()[1])

    async def request(self, method: str, target: str, body: bytes = b"", **headers: str) -> tuple[int, bytes]:
        self.send(method, target, body, **headers)
        status = await self.read_head()
        return status, await self.reader.readexactly(int(self.headers.get("content-length", 0)))


class Client:
    def __init__(self, ca: str, password: str, count: str, *servers: str) -> None:
        self.tls, self.password = ssl.create_default_context(cafile=ca), password
        self.count, self.servers = int(count), servers

    @contextlib.asynccontextmanager
    async def connect(self, server: str):
        stream = socket.socket()
        # Otherwise the kernel would read large responses on behalf of a slow reader.
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        stream.setblocking(False)
        with stream:
            await asyncio.get_running_loop().sock_connect(stream, (server, 2379))
            reader, writer = await asyncio.open_connection(sock=stream, ssl=self.tls, server_hostname=server)
            try:
                yield Connection(reader, writer, self.password)
            finally:
                writer.transport.abort()

    async def swarm(self, behave, patience_seconds: float = LIMITED_SECONDS) -> None:
        """Runs `count` copies of `behave` on each server. Each connects again when it fails."""

        async def repeat(server: str, has_tried: asyncio.Event) -> None:
            while True:
                with contextlib.suppress(*NETWORK_ERRORS):
                    async with self.connect(server) as connection:
                        await behave(connection, has_tried)
                has_tried.set()
                await asyncio.sleep(RETRY_SECONDS)

        async with asyncio.TaskGroup() as group:
            attempts = []
            for n, server in itertools.product(range(self.count), self.servers):
                has_tried = asyncio.Event()
                group.create_task(repeat(server, has_tried))
                attempts.append(asyncio.create_task(has_tried.wait()))
                if n % BATCH == 0:
                    await asyncio.sleep(0.1)
            await asyncio.wait(attempts, timeout=patience_seconds)
            print("saturated", flush=True)

    async def fill(self) -> None:
        """Fills the store, and then takes any space that appears, for keys and for leases."""
        async with self.connect(self.servers[0]) as connection:
            names = itertools.count()

            async def put(size: int) -> bool:
                return (await connection.request("PUT", f"/v1/keys/hog/{next(names)}", b"x" * size))[0] == 204

            for size in (VALUE_BYTES, VALUE_BYTES // 100):
                while await put(size):
                    pass
            login = json.dumps({"name": USER, "password": self.password}).encode()
            token = json.loads((await connection.request("POST", "/v3/auth/authenticate", login))[1])["token"]
            print("saturated", flush=True)
            while True:
                await put(VALUE_BYTES // 100)
                await connection.request("POST", "/v3/lease/grant", b'{"TTL": 600}', authorization=token)
                await asyncio.sleep(0.01)

    async def long_polls(self) -> None:
        async def poll(connection: Connection, has_tried: asyncio.Event) -> None:
            version = {}
            while (await connection.request("GET", "/v1/keys/hog/quiet/?wait=10m", **version))[0] in (200, 304):
                version = {"if_none_match": connection.headers["etag"]}
                has_tried.set()

        await self.swarm(poll)

    async def slow_reads(self) -> None:
        """The prefix changes before each request, so no two readers share a response."""
        async with self.connect(self.servers[0]) as connection:
            for n in range(15):
                status, body = await connection.request("PUT", f"/v1/keys/{LARGE_PREFIX}{n}", b"x" * VALUE_BYTES)
                assert status == 204, body
        changes, turn, is_limited = itertools.count(), asyncio.Lock(), asyncio.Event()

        async def request(connection: Connection) -> int:
            await connection.request("PUT", f"/v1/keys/{LARGE_PREFIX}version", str(next(changes)).encode())
            connection.send("GET", f"/v1/keys/{LARGE_PREFIX}", connection="close")
            return await connection.read_head()

        async def read(connection: Connection, has_tried: asyncio.Event) -> None:
            # One request at a time, until the server delays or refuses one.
            async with turn:
                response = asyncio.create_task(request(connection))
                if not is_limited.is_set():
                    await asyncio.wait([response], timeout=LIMITED_SECONDS)
                    if not response.done() or response.exception() or response.result() != 200:
                        is_limited.set()
            has_tried.set()
            await response
            while await connection.reader.read(SLOW_READ_BYTES):
                await asyncio.sleep(SLOW_READ_SECONDS)

        await self.swarm(read, patience_seconds=80)

    async def old_password(self) -> None:
        await self._log_in_wrongly(itertools.repeat("old"))

    async def guessed_passwords(self) -> None:
        await self._log_in_wrongly(map(str, itertools.count()))

    async def _log_in_wrongly(self, passwords) -> None:
        async def log_in(connection: Connection, has_tried: asyncio.Event) -> None:
            has_tried.set()
            while True:
                connection.password = next(passwords)
                await connection.request("GET", "/v1/keys/hog/quiet/")
                await asyncio.sleep(RETRY_SECONDS)

        await self.swarm(log_in)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    asyncio.run(getattr(Client(*sys.argv[2:]), sys.argv[1])())
