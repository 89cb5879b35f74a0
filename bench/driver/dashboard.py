"""The CPU time that an open dashboard costs the nodes, with 2,000 clusters that all have traffic."""

import contextlib
import http.client
import itertools
import json
import os
import pathlib
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Protocol

from . import members
from .process import BenchError, free_port, wait_for
from .table import OURS, Figure, Section

CLUSTERS = 2_000
# For each node. Every cluster then has traffic on every node within the window of the rates.
REQUESTS_PER_SECOND = 200
# Long enough for several refreshes, which are further apart in a large mesh.
SECONDS_MIN = 40
GOAL_PERCENT = 2
# Each is polled beside the overview.
PAGES = ["graph", "graph?search=c1", "endpoints", "top", "config"]


class Run(Protocol):
    """What this row uses of a run."""

    seconds: float
    tools: object

    def folder(self, name: str) -> pathlib.Path: ...
    def stage(self) -> contextlib.ExitStack: ...
    def say(self, words: str) -> None: ...


def measure(run: Run) -> Section:
    """Compares the CPU time of the nodes, apart from their workers, with and without a viewer."""
    seconds, figures = max(run.seconds, SECONDS_MIN), []
    with run.stage() as stage:
        mesh = members.Skein(stage, run.tools, run.folder("dashboard"))
        mesh.leader()
        mesh.apply(_config(mesh.proxy_port, free_port(), CLUSTERS, members.PROXY_IPS[:2]))
        admin, pids = mesh.admins[0], [process.pid for process in mesh.processes]
        wait_for("the config is applied", lambda: all(_has_config(it) for it in mesh.admins), 60, 1)
        with _traffic(mesh.proxies()):
            wait_for("every cluster has traffic", lambda: _active_clusters(admin) == CLUSTERS, 90, 5)
            run.say("dashboard: closed")
            closed = _load_percent(pids, admin, [], seconds)
            for page in PAGES:
                run.say(f"dashboard: {page}")
                opened = _load_percent(pids, admin, ["overview", page], seconds)
                served, *others = (after - before for after, before in zip(opened, closed, strict=True))
                figure = Figure(f"{page}: the node that serves it", "% of a core", {OURS: served})
                figure.reach(f"≤ {GOAL_PERCENT} %", GOAL_PERCENT)
                figures += [figure, Figure(f"{page}: the busiest other node", "% of a core", {OURS: max(others)})]
    return Section(f"an open dashboard, {CLUSTERS:,} clusters with traffic on 3 nodes", [], figures)


def _config(port: int, upstream: int, clusters: int, ips: Sequence[str]) -> str:
    """A host for each cluster. Every cluster leads to a listener that responds itself, on the nodes at `ips`."""
    endpoints = ", ".join(f'"{ip}:{upstream}"' for ip in ips)
    documents = [
        f'{{kind: Listener, name: front, bind: ":{port}", protocol: http}}',
        f'{{kind: Listener, name: back, bind: ":{upstream}", protocol: http}}',
        '{kind: VirtualHost, name: back, listeners: [back], domains: ["*"], routes: [{respond: {status: 200}}]}',
    ]
    for name in (f"c{number}" for number in range(clusters)):
        documents += [
            f"{{kind: Cluster, name: {name}, endpoints: [{endpoints}]}}",
            f"{{kind: VirtualHost, name: {name}, listeners: [front], domains: [{name}], routes: [{{to: {name}}}]}}",
        ]
    return "\n---\n".join(documents)


def _get(address: str, path: str) -> bytes:
    with contextlib.closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read()
    if response.status != 200:
        raise BenchError(f"{path}: status {response.status}: {body.decode(errors='replace')}")
    return body


def _has_config(admin: str) -> bool:
    return bool(json.loads(_get(admin, "/config_dump"))["listeners"])


def _active_clusters(admin: str) -> int:
    return int(json.loads(_get(admin, "/ui/api/top?by=cluster&limit=0"))["omitted"])


def _load_percent(pids: Sequence[int], admin: str, views: Sequence[str], seconds: float) -> list[float]:
    """Polls the views as often as they ask for, and returns each node's load meanwhile."""
    started, before = time.monotonic(), [_control_seconds(pid) for pid in pids]
    due = dict.fromkeys(views, started)
    while time.monotonic() < started + seconds:
        for view in views:
            if due[view] <= time.monotonic():
                refresh_ms = json.loads(_get(admin, f"/ui/api/{view}"))["origin"]["refresh_ms"]
                due[view] = time.monotonic() + refresh_ms / 1000
        time.sleep(0.05)
    elapsed = time.monotonic() - started
    return [(_control_seconds(pid) - earlier) / elapsed * 100 for pid, earlier in zip(pids, before, strict=True)]


def _control_seconds(pid: int) -> float:
    """The CPU time of a node without that of its workers, whose variance would hide the result."""

    def ticks(task: pathlib.Path) -> int:
        fields = (task / "stat").read_text().rpartition(") ")[2].split()
        return int(fields[11]) + int(fields[12])

    process = pathlib.Path(f"/proc/{pid}")
    total = ticks(process)
    for task in (process / "task").iterdir():
        # Threads of the blocking pool come and go.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if (task / "comm").read_text().startswith("worker"):
                total -= ticks(task)
    return total / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def _traffic(proxies: Sequence[str]) -> Iterator[None]:
    """Sends requests for one cluster after the other to every node."""
    stop, failures = threading.Event(), []

    def send(proxy: str) -> None:
        started = time.monotonic()
        try:
            with contextlib.closing(http.client.HTTPConnection(proxy, timeout=30)) as connection:
                for count in itertools.count():
                    if stop.wait(started + count / REQUESTS_PER_SECOND - time.monotonic()):
                        return
                    connection.request("GET", "/", headers={"host": f"c{count % CLUSTERS}"})
                    connection.getresponse().read()
        except (OSError, http.client.HTTPException) as error:
            failures.append(f"{proxy}: {error}")

    threads = [threading.Thread(target=send, args=(proxy,)) for proxy in proxies]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    if failures:
        raise BenchError(f"the traffic stopped: {failures[0]}")
