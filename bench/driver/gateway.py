"""The rows for gateway features: filters, tracing and a plugin, beside Envoy with the same features."""

import re
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable
from functools import partial

from . import features, members, proxies
from .collector import Collector
from .features import Feature
from .http import SHORT_ROUNDS, _costs
from .process import BenchError, Process, Stage, free_port, undisturbed, wait_for
from .run import Run
from .table import OURS, Figure, Section, medians

Measurements = dict[str, list[dict[str, float]]]


def measure_filters(run: Run) -> Section:
    """CORS, JWT, authorize and a rate limit that is never reached."""
    with run.stage() as stage:
        found = _compare(run, stage, "filters", features.filters())
    return Section("CORS + JWT + authorize + rate limit", ["Envoy"], _figures(found, 0.3))


def measure_tracing(run: Run) -> Section:
    """Two spans for every request, exported by OTLP over HTTP."""
    with run.stage() as stage, Collector() as envoy, Collector() as skein:
        found = _compare(run, stage, "tracing", features.tracing(envoy.port, skein.port))
    spans = {name: collector.spans / sum(one["requests"] for one in found[name])
             for name, collector in (("Envoy", envoy), (OURS, skein)) if name in found}
    exported = Figure("spans that reached the collector", "per request", spans)
    exported.reach("≥ 1.9", 1.9, at_least=True)
    return Section("tracing at 100 %", ["Envoy"], [*_figures(found, 0.4), exported])


def measure_plugin(run: Run) -> Section:
    """The example plugin, which reads one request header and sets another."""
    with run.stage() as stage:
        found = _compare(run, stage, "plugin", features.plugin())
    return Section("a plugin that reads and sets a header", ["Envoy"], _figures(found, 0.5))


def train(run: Run, seconds: int) -> None:
    """Sends requests through the filters, tracing and a plugin for `bench/pgo`."""
    with Collector() as collector:
        for row, feature in (("filters", features.filters()),
                             ("tracing", features.tracing(collector.port, collector.port)),
                             ("plugin", features.plugin())):
            with run.stage() as stage:
                _, url = _start(run, stage, row, feature)[OURS]
                for _ in range(seconds):
                    _wrk(run, url, feature.headers)


def _compare(run: Run, stage: Stage, row: str, feature: Feature) -> Measurements:
    """Alternates between the proxies in rounds of one second. The first round is the warm-up."""
    running = _start(run, stage, row, feature)
    found: Measurements = {name: [] for name in running}
    rounds = run.rounds * SHORT_ROUNDS
    for index in range(rounds + 1):
        run.say(f"{row}: round {index} of {rounds}")
        for name in sorted(running, reverse=index % 2 == 1):
            process, url = running[name]
            load = partial(_wrk, run, url, feature.headers)
            found[name].append(undisturbed(partial(_costs, process, load), run.say))
    return found


def _start(run: Run, stage: Stage, row: str, feature: Feature) -> dict[str, tuple[Process, str]]:
    """Starts the upstream and the proxies, and checks that each enforces the feature."""
    folder, upstream = run.folder(row), free_port()
    proxies.upstream(run, stage, folder, upstream)
    mesh, port = members.Skein(stage, run.tools, folder / "skein", count=1), free_port()
    mesh.leader()
    for arguments in feature.skein_commands:
        mesh.ask(*arguments, "--endpoints", mesh.clients[0])
    mesh.apply(features.skein_config(feature, port, upstream))
    running = {OURS: (mesh.processes[0], f"http://127.0.0.1:{port}/v1/items")}
    if run.tools.has("Envoy"):
        config, port = folder / "envoy.json", free_port()
        config.write_text(features.envoy_config(feature, port, upstream))
        command = [run.tools.paths["Envoy"], "--concurrency", "1", "--use-dynamic-base-id",
                   "--log-level", "error", "-c", config]
        running["Envoy"] = (stage.start("Envoy", command, folder / "envoy.log"), f"http://127.0.0.1:{port}/v1/items")
    for name, (_, url) in running.items():
        wait_for(f"a response through {name}", _has_status(url, feature.headers, 200))
        if not _has_status(url, {}, feature.status_without_headers)():
            raise BenchError(f"{name} does not respond with {feature.status_without_headers} to a bare request")
    return running


def _has_status(url: str, headers: dict[str, str], status: int) -> Callable[[], bool]:
    def check() -> bool:
        try:
            with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=2) as response:
                return bool(response.status == status)
        except urllib.error.HTTPError as error:
            return error.code == status
        except OSError:
            return False
    return check


def _wrk(run: Run, url: str, headers: dict[str, str]) -> dict[str, float]:
    options = [f"-H{name}: {value}" for name, value in headers.items()]
    command = [run.tools.need("wrk"), "-t1", "-c64", "-d1s", *options, url]
    output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    requests, rate = re.search(r"(\d+) requests in", output), re.search(r"Requests/sec:\s+([\d.]+)", output)
    if not requests or not rate or "Non-2xx" in output or "Socket errors" in output:
        raise BenchError(f"wrk reported errors for {url}:\n{output}")
    return {"requests": int(requests[1]), "per_second": float(rate[1])}


def _figures(found: Measurements, goal: float) -> list[Figure]:
    rounds = {name: each[1:] for name, each in found.items()}
    cpu, rate = (Figure(name, unit, {proxy: medians(each)[field] for proxy, each in rounds.items()})
                 for name, unit, field in (("CPU per request", "µs", "cpu"), ("requests", "1/s", "per_second")))
    if "Envoy" in rounds:
        ratios = [ours["cpu"] / theirs["cpu"] for ours, theirs in zip(rounds[OURS], rounds["Envoy"], strict=True)]
        cpu.reach_by_rounds(f"≤ {goal} × Envoy", ratios, goal)
    else:
        cpu.reach(f"≤ {goal} × Envoy", goal, of="Envoy")
    return [cpu, rate]
