"""A case, and one trial of it: by one path, over one protocol."""

import asyncio
import contextlib
import enum
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from clients import CLIENTS, Connection, Http1, Request, Stream
from proxies import Proxy

HTTP = ("h1", "h2", "h3")


class Group(enum.StrEnum):
    """Each group has its own proxies, so that it cannot disturb the others."""

    SHARED = enum.auto()
    CHANGE = enum.auto()
    STOP = enum.auto()
    CROWD = enum.auto()


class Defence(enum.StrEnum):
    """The reasons for which Skein may differ, as http-behaviour.md names them."""

    DOT_SEGMENTS = "Dot segments"
    ESCAPED_SLASHES = "Escaped slashes"
    MALFORMED_URLS = "Malformed URLs"
    HEAD_SIZE = "Head size"
    FORWARDED_HEADERS = "Forwarded headers"
    HEADER_CASE = "Header case"
    AMBIGUOUS_FRAMING = "Ambiguous framing"
    STALLED_REQUESTS = "Stalled requests"
    UPGRADES = "Upgrades"


@dataclass(frozen=True)
class Case:
    """`name` is "FAMILY: DETAIL". The case works if `run` returns."""

    name: str
    run: Callable[["Trial"], Awaitable[None]]
    protocols: tuple[str, ...] = HTTP
    # How long it waits on purpose.
    seconds: int = 0
    group: Group = Group.SHARED
    defence: Defence | None = None

    @property
    def family(self) -> str:
        return self.name.partition(":")[0]


class Disruption:
    """Changes or stops a proxy once, when each of its trials is in flight or has failed."""

    def __init__(self, action: Callable[[], None]) -> None:
        self.action = action
        self.pending: set[Trial] = set()
        self.ready = asyncio.Event()
        self.task: asyncio.Task[None] | None = None

    def arrive(self, trial: "Trial") -> None:
        self.pending.discard(trial)
        if not self.pending:
            self.ready.set()

    async def wait(self, trial: "Trial") -> None:
        """Raises the action's error in each trial."""
        self.arrive(trial)
        self.task = self.task or asyncio.create_task(self._run())
        await asyncio.shield(self.task)

    async def _run(self) -> None:
        await self.ready.wait()
        await asyncio.to_thread(self.action)


class Trial:
    def __init__(self, case: Case, proxy: Proxy, protocol: str, disruption: Disruption) -> None:
        self.case, self.proxy, self.protocol, self.disruption = case, proxy, protocol, disruption
        self.port = proxy.ports[protocol]
        # Names this trial's gate in the applications.
        self.key = uuid.uuid4().hex
        self.cleanup = contextlib.AsyncExitStack()
        self.has_paused = False
        disruption.pending.add(self)

    async def connect(self) -> Connection:
        connection = CLIENTS[self.protocol]()
        await connection.connect(self.port, self.protocol != "h1" and self.proxy.has_tls)
        self.cleanup.callback(connection.close)
        return connection

    async def start(self, request: Request) -> Stream:
        return (await self.connect()).start(request)

    async def pause(self) -> None:
        """What a long request must survive: its group's disruption, and then the case's time without traffic."""
        self.has_paused = True
        if self.case.group in (Group.CHANGE, Group.STOP):
            await self.disruption.wait(self)
        await asyncio.sleep(self.case.seconds)

    async def control(self, action: str) -> None:
        """Waits until a request has `arrived` at the gate, or lets the application `release` it."""
        connection = Http1()
        await connection.connect(self.proxy.applications.http, tls=False)
        with contextlib.closing(connection):
            await connection.start(Request(f"/app/{action}?key={self.key}")).head(200)


async def first(*awaitables: Awaitable[object]) -> None:
    """Waits until one has finished, raises its error if any, and cancels the others."""
    tasks = [asyncio.ensure_future(it) for it in awaitables]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.gather(*done)
    finally:
        for task in tasks:
            task.cancel()
