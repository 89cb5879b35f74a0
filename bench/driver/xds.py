"""The row of an endpoint change on its way to many xDS clients of one node."""

from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Protocol

from . import members
from .process import free_port
from .table import OURS, Figure, Section

CLIENTS = 1_000
CLUSTERS = 100
GOAL_MS = 200
VARIANTS = {
    "state of the world, endpoint in the Cluster": [],
    "state of the world, registered endpoint": ["--registered"],
    "delta, endpoint in the Cluster": ["--delta"],
}


class Run(Protocol):
    """What this row uses of a run."""

    changes: int
    tools: object

    def folder(self, name: str) -> Path: ...

    def stage(self) -> AbstractContextManager[object]: ...

    def say(self, words: str) -> None: ...


class Mesh(members.Skein):
    """Three servers, of which the first serves xDS."""

    def prepare(self) -> None:
        super().prepare()
        self.xds = f"127.0.0.1:{free_port()}"

    def command(self, at: int) -> list[Any]:
        return [*super().command(at), *(["--xds-addr", self.xds] if at == 0 else [])]


def measure(run: Run) -> Section:
    """The time from sending the write until a client has the endpoint."""
    figures = []
    for number, (name, flags) in enumerate(VARIANTS.items()):
        run.say(f"xds: {name}")
        with run.stage() as stage:
            mesh = Mesh(stage, run.tools, run.folder(f"xds-{number}"))
            mesh.leader()
            sizes = ["--clients", CLIENTS, "--clusters", CLUSTERS, "--runs", min(run.changes, 100)]
            found = mesh.load("xds", "--servers", mesh.xds, *sizes, *flags)
        each, last = found["each_client"], found["last_client"]
        figures += [
            Figure(f"{name}: p50", "ms", {OURS: each["p50_ms"]}),
            Figure(f"{name}: p99", "ms", {OURS: each["p99_ms"]}).reach(f"≤ {GOAL_MS} ms", GOAL_MS),
            Figure(f"{name}: last client, p50", "ms", {OURS: last["p50_ms"]}),
            Figure(f"{name}: last client, max", "ms", {OURS: last["max_ms"]}),
        ]
    return Section(f"an endpoint change reaches {CLIENTS:,} xDS clients", [], figures)
