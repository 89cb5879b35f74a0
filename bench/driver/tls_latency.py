"""The latency of established TLS connections, alone and while other clients make handshakes.

wrk cannot measure this. Its one thread spends about 200 ms on its own handshakes, and counts that
time towards the requests that are already in flight.
"""

import pathlib
import statistics
import subprocess

from .process import BenchError
from .proxies import Job, Lineup
from .run import Run
from .table import OURS, Figure, Section, percentile

ROUNDS = 6
WARM_UP_SECONDS = 1
ROUND_SECONDS = 1
# The clients that make one handshake after another.
HANDSHAKING_CLIENTS = 256
# The requests a second on each established connection beside them. In a closed loop, a stall would affect too few.
PACED_RATE = 20


def measure(run: Run) -> Section:
    loads = {"closed loop": _closed_loop, f"beside {HANDSHAKING_CLIENTS} clients in handshakes": _beside_handshakes}
    figures = []
    with run.stage() as stage:
        lineup = Lineup(run, stage, "tls-latency", Job(front="tls"))
        for title, load in loads.items():
            found: dict[str, list[float]] = {name: [] for name in lineup.proxies}
            for turn in range(run.rounds * ROUNDS):
                run.say(f"tls-latency, {title}: round {turn + 1} of {run.rounds * ROUNDS}")
                for name in sorted(found, reverse=turn % 2 == 1):
                    found[name].append(load(run, lineup.proxies[name][1], lineup.folder / "requests.tsv"))
            figure = Figure(f"{title}: p99", "ms", {name: statistics.median(each) for name, each in found.items()})
            if "Envoy" in found:
                ratios = [ours / theirs for ours, theirs in zip(found[OURS], found["Envoy"], strict=True)]
                figure.reach_by_rounds("≤ Envoy", ratios)
            figures.append(figure)
    return Section("64 established connections of HTTP/1.1 over TLS 1.3", ["nginx", "HAProxy", "Envoy"], figures)


def _closed_loop(run: Run, port: int, log: pathlib.Path) -> float:
    return _p99_ms(_start_requests(run, port, log, []), log)


def _beside_handshakes(run: Run, port: int, log: pathlib.Path) -> float:
    requests = _start_requests(run, port, log, [f"--rps={PACED_RATE}"])
    # Let its connections open first.
    try:
        requests.wait(WARM_UP_SECONDS)
    except subprocess.TimeoutExpired:
        run.tools.load("handshakes", "--endpoint", f"127.0.0.1:{port}", "--connections", HANDSHAKING_CLIENTS,
                       "--seconds", ROUND_SECONDS)
    return _p99_ms(requests, log)


def _start_requests(run: Run, port: int, log: pathlib.Path, flags: list[str]) -> subprocess.Popen[bytes]:
    log.unlink(missing_ok=True)
    command = [run.tools.need("h2load"), "--h1", "-c64", f"--warm-up-time={WARM_UP_SECONDS}", f"-D{ROUND_SECONDS}",
               f"--log-file={log}", *flags, f"https://127.0.0.1:{port}/"]
    return subprocess.Popen(command, stdout=subprocess.DEVNULL)


def _p99_ms(requests: subprocess.Popen[bytes], log: pathlib.Path) -> float:
    """Each line of the log has a request's start, its status, and its duration in microseconds."""
    rows = [line.split("\t") for line in log.read_text().splitlines()] if requests.wait() == 0 else []
    if not rows or any(status != "200" for _, status, _ in rows):
        raise BenchError("requests on established TLS connections failed")
    return float(percentile([int(micros) for _, _, micros in rows], 99) / 1000)
