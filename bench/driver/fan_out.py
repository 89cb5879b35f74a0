"""The row of many watchers of one prefix, each on a stream of its own, beside one writer."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Protocol

from . import store
from .table import Figure, Section

WATCHERS = 1_000
CONNECTIONS = 8


class Run(Protocol):
    """What this row uses of a run."""

    seconds: int
    tools: object

    def folder(self, name: str) -> Path: ...

    def stage(self) -> AbstractContextManager[object]: ...

    def say(self, words: str) -> None: ...


def measure(run: Run) -> Section:
    """Events per second in all, and what they cost the members and the writer."""
    stores: Callable[[Run], list[Any]] = store.stores
    rate: dict[str, float] = {}
    cpu: dict[str, float] = {}
    batch: dict[str, float] = {}
    put: dict[str, float] = {}
    for kind in stores(run):
        run.say(f"fan-out: {kind.name}")
        with run.stage() as stage:
            members = kind(stage, run.tools, run.folder("fan-out") / kind.name)
            # The writer uses the first endpoint: the leader, so that runs compare.
            leader = members.leader()
            endpoints = members.clients[leader:] + members.clients[:leader]
            found = members.load(
                "fan-out",
                *("--watchers", WATCHERS),
                *("--connections", CONNECTIONS),
                *("--seconds", run.seconds),
                endpoints=endpoints,
            )
        rate[kind.name] = found["events_per_second"]
        cpu[kind.name] = found["cpu_seconds"] / found["events"] * 1e6
        batch[kind.name] = found["events_per_response"]
        put[kind.name] = found["puts"]["p99_ms"]
    delivered = Figure("delivered", "events/s", rate)
    reach: Callable[..., object] = delivered.reach
    reach("≥ 2 ×", 2, of="etcd", at_least=True)
    figures = [
        delivered,
        Figure("CPU of all members per event", "µs", cpu),
        Figure("in one response", "events", batch),
        Figure("p99 of the puts", "ms", put),
    ]
    title = f"{WATCHERS:,} watchers on their own streams, {CONNECTIONS} connections"
    return Section(title, ["etcd"], figures)
