"""The worker's CPU time per request and the p99 latency, in alternating rounds."""

import collections
import pathlib
import statistics
import time

from ..proxies import Job
from ..table import OURS, median_interval, percentile, shown
from .loads import LOADS, WARM_UP_REQUESTS, Load
from .servers import Proxy, Servers

ROUND_REQUESTS = 12_800
VARIANTS = [Load("h1-tiny over TLS", Job(front="tls")), Load("h1-tiny on 4 connections", Job(connections=4))]

# One value per round, by proxy.
Rounds = dict[str, list[float]]


def report(builds: dict[str, pathlib.Path], folder: pathlib.Path, seconds: float) -> None:
    for load in LOADS + VARIANTS:
        with Servers(folder, load.job) as servers:
            servers.upstream(load.response())
            proxies = {name: servers.skein(binary) for name, binary in builds.items()}
            proxies |= {"HAProxy": servers.haproxy()} if load.job.h2 else {"nginx": servers.nginx()}
            cpu, p99 = _alternate(load, proxies, servers.folder / "requests.tsv", seconds)
        print(f"{load.name} (rounds: {len(cpu[OURS])})")
        print(f"  CPU per request, µs: {_compare(cpu)}")
        print(f"  p99, ms:             {_compare({name: p99[name] for name in builds})}", flush=True)


def _alternate(load: Load, proxies: dict[str, Proxy], log: pathlib.Path, seconds: float) -> tuple[Rounds, Rounds]:
    for proxy in proxies.values():
        load.send(proxy.port, WARM_UP_REQUESTS)
    cpu: Rounds = {name: [] for name in proxies}
    p99: Rounds = {name: [] for name in proxies}
    order, deadline = collections.deque(proxies.items()), time.monotonic() + seconds
    while not cpu[OURS] or time.monotonic() < deadline:
        for name, proxy in order:
            log.unlink(missing_ok=True)
            before = proxy.worker_micros()
            load.send(proxy.port, ROUND_REQUESTS, f"--log-file={log}")
            cpu[name].append((proxy.worker_micros() - before) / ROUND_REQUESTS)
            p99[name].append(_p99_ms(log))
        order.rotate()
    return cpu, p99


def _p99_ms(log: pathlib.Path) -> float:
    """Leaves out the first tenth of the requests, which wait for the handshakes of other connections."""
    requests = sorted((int(start), int(micros)) for start, _, micros in map(str.split, log.read_text().splitlines()))
    return float(percentile([micros for _, micros in requests[len(requests) // 10:]], 99) / 1000)


def _compare(rounds: Rounds) -> str:
    parts = [", ".join(f"{name} {shown(statistics.median(values))}" for name, values in rounds.items())]
    for name in (it for it in rounds if it != OURS):
        ratios = [ours / theirs for ours, theirs in zip(rounds[OURS], rounds[name], strict=True)]
        interval = " ({:.2f} to {:.2f})".format(*median_interval(ratios)) if len(ratios) >= 6 else ""
        parts.append(f"{statistics.median(ratios):.2f}{interval} × {name}")
    return "; ".join(parts)
