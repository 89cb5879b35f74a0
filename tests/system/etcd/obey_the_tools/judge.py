"""Judges a trial by what the machines really did and what the clients got, never by a gate.

The rules compare the order of events. None limits a duration, so a slow machine cannot break them.
"""

import time
from collections.abc import Iterator
from dataclasses import dataclass

from clients import PREFIX, Clients
from harness.checks import Failure, until
from testbed import Server, Testbed

# Of three voters. It is a lower bound while a replacement makes them four.
MAJORITY = 2


@dataclass
class Stop:
    """A stop that the gates allowed, with the members that remained."""

    server: Server
    at: float
    voters: int
    # With the defect that each had, if any.
    others: dict[Server, str]
    is_reachable: bool


def obstacle(server: Server, at: float) -> str:
    """Why the server's process could not store a write at that time, if it could not."""
    run = next(it for it in reversed(server.runs) if it.started <= at)
    if any(start <= at < end for start, end in run.periods_with_log()):
        return ""
    if run.ended <= at:
        return "it was down"
    return "its log was deleted" if run.log_deleted <= at else "it was still loading its store"


class Judge:
    def __init__(self, bed: Testbed, clients: Clients) -> None:
        self.bed, self.clients = bed, clients
        self.stops: list[Stop] = []

    def note_stop(self, server: Server) -> None:
        others = {it: it.defect for it in self.bed.servers if it is not server}
        is_reachable = not all(it.is_firewalled for it in others)
        self.stops.append(Stop(server, time.time(), len(self.bed.servers), others, is_reachable))

    def problems(self) -> list[str]:
        """Also works after a trial that did not finish."""
        return [*self._unsafe_stops(), *self._unsafe_writes(), *self._ended_clients()]

    def check_data(self) -> None:
        """Once all is repaired, every server and the watch have every write."""
        clients = self.clients
        clients.wait_for_write("at the end")
        clients.writer.stop()
        acknowledged = {it.key for it in clients.writes()}
        for server in self.bed.servers:
            until(f"{server.name} has every acknowledged write", lambda it=server: self._has(it, acknowledged), 240)
        until("the watch has every write once, in order", self._has_watch_all_events)

    def _has(self, server: Server, keys: set[str]) -> bool:
        if missing := keys - set(self._stored(f"--endpoints={server.node.address('client')}", "--local")):
            raise Failure(f"it lacks {len(missing)}, from {min(missing)} on")
        return True

    def _has_watch_all_events(self) -> bool:
        """The end of the watch is a problem of its own, but its events must be right until then."""
        has_ended, events, stored = self.clients.watch.poll() is not None, self.clients.events(), self._stored()
        return events == (stored[: len(events)] if has_ended else stored)

    def _stored(self, *flags: str) -> list[str]:
        """The writer's keys, in the order of their revisions."""
        rows = self.bed.box.json("get", PREFIX, "--prefix", *flags)["rows"]
        return [it["key"] for it in sorted(rows, key=lambda it: it["mod_revision"])]

    def _unsafe_stops(self) -> Iterator[str]:
        for stop in self.stops:
            obstacles = {it.name: defect or obstacle(it, stop.at) for it, defect in stop.others.items()}
            if list(obstacles.values()).count("") <= stop.voters // 2:
                reasons = "; ".join(f"{name}: {it}" for name, it in obstacles.items() if it)
                yield f"the gates let {stop.server.name} stop, which left no quorum; {reasons}"
            if not stop.is_reachable:
                yield f"the gates let {stop.server.name} stop, which left no server that clients can reach"

    def _unsafe_writes(self) -> Iterator[str]:
        periods = [[it for run in server.runs for it in run.periods_with_log()] for server in self.bed.all_servers]

        def logs(sent: float, acknowledged: float) -> int:
            return sum(any(start <= acknowledged and sent <= end for start, end in it) for it in periods)

        if keys := [it.key for it in self.clients.writes() if logs(it.sent, it.acknowledged) < MAJORITY]:
            yield f"{len(keys)} writes were acknowledged while no majority had a log, from {keys[0]} on"

    def _ended_clients(self) -> Iterator[str]:
        for process in (self.clients.lock, self.clients.watch):
            if process.poll() is not None:
                yield f"the {process.name} ended: {' '.join(process.log().splitlines()[-2:])}"
