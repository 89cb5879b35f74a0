"""Runs a scenario's timeline: warm-up, fault, repair and recovery. It records, and leaves judging to verdict.py."""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import network
from clients import Clients, Exchange
from harness.checks import check
from scenario import Scenario
from testbed import Testbed

REQUESTS_PER_SECOND = 6
# Longer than any target, so that a client that gives up has seen a target missed.
PATIENCE = 38
# With its defaults, a probe runs every 2 s and times out after 1 s.
FIRST_FAILED_PROBE = 3


@dataclass
class Record:
    """Times are on the monotonic clock, and infinite for what did not happen."""

    scenario: Scenario
    victims: list[str]
    requests: list[Exchange] = field(default_factory=list)
    streams: list[Exchange] = field(default_factory=list)
    # How often the applications received each request, by its id.
    arrivals: Counter[int] = field(default_factory=Counter)
    # The methods of all requests by their ids, including those of the warm-up.
    kinds: dict[int, str] = field(default_factory=dict)
    lookups: list[float] = field(default_factory=list)
    # The fault took effect between these two.
    injecting: float = math.inf
    injected: float = math.inf
    # For each victim's address, the first failed probe, failed connect or unacknowledged write.
    first_failures: dict[str, float] = field(default_factory=dict)
    # The network works again; after a boot, the application is `back` a little later.
    repaired: float = math.inf
    back: float = math.inf
    warned: float = math.inf
    ejected: float = math.inf
    # The longest time for which the check itself got no CPU.
    lag: float = 0
    # The command of a deploy or a removal, which ran from `injected` to `repaired`.
    exit_code: int | None = None
    # After a deploy: how often each instance has started, and the Service's new events.
    starts: list[int] = field(default_factory=list)
    events: list[dict[str, object]] = field(default_factory=list)
    # The start of each poll of a removed node's `/ready`, and whether it got a 200.
    readiness: dict[float, bool] = field(default_factory=dict)
    unready_others: list[str] = field(default_factory=list)
    # When it started with `--rejoin`, and when it was ready again.
    rejoining: float = math.inf
    rejoined: float = math.inf

    def used_again(self) -> float:
        """When the last of the victims had served a new request."""
        later = [it for it in self.requests if it.start > self.repaired]
        return max(min((it.end for it in later if it.machine == name), default=math.inf) for name in self.victims)


async def wait_until(condition: Callable[[], object], deadline: float) -> None:
    while not condition() and time.monotonic() < deadline:
        await asyncio.sleep(0.1)


class Trial:
    requests_per_second: float = REQUESTS_PER_SECOND

    def __init__(self, bed: Testbed) -> None:
        self.bed, self.scenario = bed, bed.scenario
        self.clients = Clients(bed.scenario, bed.entry.address)
        self.record = Record(bed.scenario, [it.machine.name for it in bed.victims])
        self.is_sending = False
        patience = {"hang": bed.scenario.give_up, "stall": bed.scenario.seconds + PATIENCE}
        self.patience = patience.get(bed.scenario.fault, PATIENCE)

    async def run(self) -> Record:
        record = self.record
        await self._warm_up()
        first = len(self.clients.exchanges)
        traffic = asyncio.create_task(self._send_steadily())
        await self._fault()
        if self.scenario.fault in ("off", "partition", "cut", "stall", "freeze", "restart", "move"):
            await self._recover(first)
        self.is_sending = False
        record.requests = self.clients.exchanges[first:]
        if self.scenario.fault not in ("hang", "standby"):
            await asyncio.gather(self.clients.wait(record.requests), self._settle_streams())
        traffic.cancel()
        record.arrivals, record.lookups = self.bed.arrivals(), self.bed.lookups
        record.kinds = {it.id: it.kind for it in self.clients.exchanges}
        return record

    async def _warm_up(self) -> None:
        """Waits until every healthy endpoint serves, opens streams to each, and fills the pools."""
        it, clients = self.scenario, self.clients
        healthy = {backend.machine.name for backend in self.bed.backends[: 1 if it.fault == "standby" else None]}
        deadline = time.monotonic() + 60
        while not healthy <= {exchange.machine for exchange in clients.exchanges}:
            check(time.monotonic() < deadline, "not every endpoint served a request before the fault")
            await asyncio.gather(clients.wait(clients.start_requests(9, PATIENCE)), asyncio.sleep(0.3))
        # nginx has no WebSockets over HTTP/2.
        kinds = ("events",) if it.server == "nginx-h2" else ("events", "websocket")
        kinds = kinds if it.has_streams else ()
        await asyncio.gather(*(self._open_streams(kind, busy, healthy) for kind in kinds for busy in (False, True)))
        await clients.wait(clients.start_requests(it.endpoints * (2 if it.traffic == "surge" else 30), PATIENCE, 0.6))

    async def _open_streams(self, kind: str, busy: bool, machines: set[str]) -> None:
        # Without traffic, only the proxy's own probing can reveal the silence.
        if busy and self.scenario.traffic == "idle":
            return
        opened: list[Exchange] = []
        while len(opened) < 20 and not machines <= {it.machine for it in opened}:
            opened.append(stream := self.clients.start(kind, None, busy=busy))
            await wait_until(lambda: opened[-1].machine or opened[-1].end < math.inf, stream.start + PATIENCE)
            check(stream.machine, f"a stream did not open before the fault: {stream.describe(stream.start)}")
        # A balancer that counts requests in flight would avoid a machine with more streams than the others.
        kept = list({it.machine: it for it in opened}.values())
        for stream in opened:
            if stream not in kept:
                self.clients.tasks[stream.id].cancel()
        self.record.streams += kept

    async def _send_steadily(self) -> None:
        while True:
            if self.is_sending:
                self.clients.start_requests(1, self.patience)
            due = time.monotonic() + 1 / self.requests_per_second
            await asyncio.sleep(1 / self.requests_per_second)
            self.record.lag = max(self.record.lag, time.monotonic() - due)

    async def _fault(self) -> None:
        it, bed, record = self.scenario, self.bed, self.record
        self.is_sending = it.traffic != "idle"
        # Long polls and slow POSTs that the upstream has acknowledged when the fault begins.
        if it.route != "retry":
            self.clients.start_requests(12, self.patience, work=it.seconds if it.fault == "slow" else 3)
        for _ in range(2 if it.fault == "slow" else 0):
            self.clients.start("upload", PATIENCE, work=it.seconds)
        await asyncio.sleep(1.5)
        record.injecting = time.monotonic()
        await asyncio.to_thread(bed.inject)
        record.injected = time.monotonic()
        end = record.injected + it.seconds
        is_probed = it.probe and it.upstream != "service" and (it.fault == "off" or it.nodes == 1)
        failed_probe = record.injected + FIRST_FAILED_PROBE if is_probed else math.inf
        record.first_failures = {victim.machine.address: failed_probe for victim in bed.victims}
        with network.first_failures(bed.entry, bed.port, record.first_failures):
            if it.traffic == "surge":
                self.clients.start_requests(48, self.patience)
            if it.fault == "keepalive":
                self.clients.start_requests(20, self.patience, work=it.seconds)
            if it.fault == "off":
                await asyncio.to_thread(bed.wipe_victims)
            if it.fault == "hang" and it.proxy == "skein":
                await self._watch_reports(end)
            else:
                await asyncio.sleep(end - time.monotonic())
        if it.fault != "hang":
            await asyncio.to_thread(bed.repair)
        record.repaired = time.monotonic()
        if it.fault in ("off", "restart", "move"):
            await asyncio.sleep(it.boot_seconds)
            await asyncio.to_thread(bed.boot_victims)
        record.back = time.monotonic()

    async def _watch_reports(self, deadline: float) -> None:
        record, ejects = self.record, self.scenario.outlier and not self.scenario.probe
        while (now := time.monotonic()) < deadline:
            if record.warned == math.inf and await asyncio.to_thread(self.bed.doctor_warns):
                record.warned = now
            if ejects and record.ejected == math.inf and await asyncio.to_thread(self.bed.has_ejected):
                record.ejected = now
            if record.warned < math.inf and (record.ejected < math.inf or not ejects):
                return
            await asyncio.sleep(3 - (time.monotonic() - record.injected + 0.5) % 3)

    async def _recover(self, first: int) -> None:
        """Sends until the victims serve again, and then enough at once to use every pooled connection."""
        record = self.record
        self.is_sending = True

        def is_used() -> bool:
            record.requests = self.clients.exchanges[first:]
            return record.used_again() < math.inf

        # With little traffic, `peak_ewma` may prefer the others, so the burst comes before the target's deadline.
        await wait_until(is_used, record.back + 12)
        self.clients.start_requests(45, self.patience)
        await wait_until(is_used, record.back + 17)
        await asyncio.sleep(10 if self.scenario.fault == "cut" else 2)

    async def _settle_streams(self) -> None:
        """Gives each stream the time to end, or to prove that it works. TCP backs off for as long as it was cut off."""
        it, record = self.scenario, self.record
        if it.fault == "deploy":
            return
        self.bed.wake_streams()
        since = record.injected if it.fault == "off" and it.endpoints > 1 else record.back
        backoff = it.seconds + 10 if it.fault == "partition" else 0
        deadline = max(time.monotonic() + 10, since + max(PATIENCE, backoff))
        await wait_until(lambda: all(stream.woke or stream.end < math.inf for stream in record.streams), deadline)
