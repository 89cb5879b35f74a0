"""The user-space instructions per request of the proxy's worker and of the store's thread, and their budgets."""

import contextlib
import os
import pathlib
import shutil
import subprocess
from collections.abc import Callable, Iterator
from functools import partial

from ..process import BenchError, Process
from ..proxies import Job
from ..run import Run
from ..table import OURS, Figure, Section
from . import store
from .loads import LOADS, WARM_UP_REQUESTS
from .servers import Servers

# For the `release` profile on x86-64.
BUDGETS = {"h1-tiny": 18_000, "h1-browser": 27_000, "h2-tiny": 22_000, "h2-browser": 40_000}
BUDGETS |= {"get": 20_000, "put": 30_000}
REQUESTS = 3200
CALLGRIND = "valgrind --tool=callgrind --fair-sched=yes --separate-threads=yes --instr-atstart=no".split()
# Valgrind slows the server, so heartbeats at the usual rate would weigh too much.
STORE_FLAGS = ["--control-threads=1", "--heartbeat-interval=2s", "--election-timeout=10s"]


def measure(skein: pathlib.Path, folder: pathlib.Path, profiles: pathlib.Path | None) -> Section:
    figures = []
    for name, profile in _profiles(skein, folder):
        figure = Figure(name, "instructions", {OURS: total(profile) // REQUESTS})
        figures.append(figure.reach(f"≤ {BUDGETS[name]:,}", BUDGETS[name]))
        if profiles:
            shutil.copyfile(profile, profiles / f"{name}.callgrind")
    return Section("per request", [], figures)


def _profiles(skein: pathlib.Path, folder: pathlib.Path) -> Iterator[tuple[str, pathlib.Path]]:
    for load in LOADS:
        Run.say(load.name)
        with Servers(folder, load.job) as servers:
            servers.upstream(load.response())
            proxy = servers.skein(skein, _callgrind(servers))
            yield load.name, _profile(servers, proxy.process, partial(load.send, proxy.port))
    for name, method in (("get", "Range"), ("put", "Put")):
        Run.say(name)
        with Servers(folder, Job()) as servers:
            node, process = servers.node(skein, _callgrind(servers), STORE_FLAGS)
            store.send(node.clients[0], "Put", store.KEYS)
            yield name, _profile(servers, process, partial(store.send, node.clients[0], method))


def _callgrind(servers: Servers) -> list[str]:
    return [*CALLGRIND, f"--callgrind-out-file={servers.folder}/profile"]


def _profile(servers: Servers, process: Process, send: Callable[[int], object]) -> pathlib.Path:
    start_counting(process)
    send(WARM_UP_REQUESTS)
    monitor(process, "zero")
    send(REQUESTS)
    monitor(process, "dump")
    # Profiles have no thread names, but no other thread comes near the one that serves the requests.
    busiest = max(servers.folder.glob("profile.*"), key=total, default=None)
    if busiest is None or total(busiest) < REQUESTS:
        raise BenchError("callgrind recorded no profile of the requests")
    return busiest


def start_counting(process: Process) -> None:
    # Avoids priority inversion on valgrind's global lock. Only root may raise a priority.
    for thread in os.listdir(f"/proc/{process.pid}/task"):
        with contextlib.suppress(PermissionError, ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, int(thread), os.getpriority(os.PRIO_PROCESS, 0))
    monitor(process, "instrumentation on")


def monitor(process: Process, command: str) -> None:
    done = subprocess.run(["vgdb", f"--pid={process.pid}", command], capture_output=True, text=True, timeout=180)
    if done.returncode != 0:
        raise BenchError(f"vgdb {command}: {done.stderr.strip()}")


def total(profile: pathlib.Path) -> int:
    return sum(int(line.split()[1]) for line in profile.read_bytes().splitlines() if line.startswith(b"totals:"))
