"""Repeats the steps, and reports growth in memory, descriptors and disk.

A restart hides a leak in the process, and a restore one on the disk. So only the first third of the time has full
rounds, which show what outlives those: the store's content, stored sockets, the agent's disk and its `skein run`.
The other rounds spare one server and the agent, whose processes then see the others come and go.
"""

import contextlib
import re
import time
from pathlib import Path

import steps
from clients import AGENT
from deployment import Deployment
from judge import Judge

SPARED = ("m1", AGENT)
MIB = 1024 * 1024

Sample = dict[str, float]


def run(deployment: Deployment, judge: Judge, minutes: float) -> None:
    """Each phase has at least one round, and finishes its last."""
    started, reports = time.monotonic(), []
    phases = [("full rounds", (), 1 / 3), (f"rounds that spare {' and '.join(SPARED)}", SPARED, 1)]
    try:
        for title, spared, share in phases:
            samples = [_measure(deployment)]
            reports.append((title, samples))
            while len(samples) == 1 or time.monotonic() < started + minutes * 60 * share:
                print(f"== {title}: number {len(samples)}")
                steps.run(steps.one_round(spared), deployment, judge)
                samples.append(_measure(deployment))
    finally:
        for title, samples in reports:
            _print_growth(title, samples)


def _measure(deployment: Deployment) -> Sample:
    sample = {"orders written": len(deployment.clients.successes("etcd3"))}
    for place, node in deployment.nodes.items():
        sample |= _measure_process(place, node.process.pid)
        sample[f"{place} stored sockets"] = len(node.store.stored)
        sample[f"{place} disk, MiB"] = _allocated_bytes(node.data_dir) / MIB
    wrapper = next(it for it in deployment.nodes[AGENT].host.processes if it.name == "web")
    return sample | _measure_process(f"{AGENT} `skein run`", wrapper.pid)


def _measure_process(name: str, pid: int) -> Sample:
    # Anonymous memory leaves out the pages of the binary, which come and go with the page cache.
    kibibytes = int(re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])
    descriptors = len(list(Path(f"/proc/{pid}/fd").iterdir()))
    return {f"{name} memory, MiB": kibibytes / 1024, f"{name} descriptors": descriptors}


def _allocated_bytes(directory: Path) -> int:
    total = 0
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


def _print_growth(title: str, samples: list[Sample]) -> None:
    """The growth leaves out the first round if there are more, because caches and pools fill in it."""
    steady = samples[1:] if len(samples) > 2 else samples
    print(f"\n== growth in {title}\n{'':<28}{'per round':>10}   at the start, and after each round")
    for name in samples[0]:
        growth = (steady[-1][name] - steady[0][name]) / max(len(steady) - 1, 1)
        print(f"{name:<28}{growth:>+10.1f} ", *(f"{round(it[name], 1):>7g}" for it in samples))
