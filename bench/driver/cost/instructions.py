"""The worker's user-space instructions per request, and their budgets."""

import contextlib
import os
import pathlib
import shutil
import subprocess

from ..process import BenchError
from ..run import Run
from ..table import OURS, Figure, Section
from .loads import LOADS, WARM_UP_REQUESTS, Load
from .servers import Proxy, Servers

# For the `release` profile on x86-64.
BUDGETS = {"h1-tiny": 18_000, "h1-browser": 27_000, "h2-tiny": 22_000, "h2-browser": 40_000}
REQUESTS = 3200
CALLGRIND = "valgrind --tool=callgrind --fair-sched=yes --separate-threads=yes --instr-atstart=no".split()


def measure(skein: pathlib.Path, folder: pathlib.Path, profiles: pathlib.Path | None) -> Section:
    figures = []
    for load in LOADS:
        Run.say(load.name)
        profile, budget = _profile(skein, folder, load), BUDGETS[load.name]
        figure = Figure(load.name, "instructions", {OURS: _total(profile) // REQUESTS})
        figures.append(figure.reach(f"≤ {budget:,}", budget))
        if profiles:
            shutil.copyfile(profile, profiles / f"{load.name}.callgrind")
    return Section("per request", [], figures)


def _profile(skein: pathlib.Path, folder: pathlib.Path, load: Load) -> pathlib.Path:
    with Servers(folder, load.job) as servers:
        servers.upstream(load.response())
        proxy = servers.skein(skein, [*CALLGRIND, f"--callgrind-out-file={servers.folder}/profile"])
        # Avoids priority inversion on valgrind's global lock. Only root may raise a priority.
        for thread in proxy.threads():
            with contextlib.suppress(PermissionError, ProcessLookupError):
                os.setpriority(os.PRIO_PROCESS, int(thread.name), os.getpriority(os.PRIO_PROCESS, 0))
        _monitor(proxy, "instrumentation on")
        load.send(proxy.port, WARM_UP_REQUESTS)
        _monitor(proxy, "zero")
        load.send(proxy.port, REQUESTS)
        _monitor(proxy, "dump")
        # Profiles have no thread names, but no other thread comes near the worker.
        worker = max(servers.folder.glob("profile.*"), key=_total, default=None)
    if worker is None or _total(worker) < REQUESTS:
        raise BenchError(f"{load.name}: callgrind recorded no profile of the worker")
    return worker


def _monitor(proxy: Proxy, command: str) -> None:
    done = subprocess.run(["vgdb", f"--pid={proxy.process.pid}", command], capture_output=True, text=True, timeout=180)
    if done.returncode != 0:
        raise BenchError(f"vgdb {command}: {done.stderr.strip()}")


def _total(profile: pathlib.Path) -> int:
    return sum(int(line.split()[1]) for line in profile.read_bytes().splitlines() if line.startswith(b"totals:"))
