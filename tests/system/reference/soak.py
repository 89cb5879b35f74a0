"""Repeats the steps, and fails if memory, descriptors or threads keep growing.

A restart hides a leak in the process, and a restore one on the disk. So only the first third of the time has full
rounds, which show what outlives those: the store's content, stored sockets, the agent's disk and its `skein run`.
The other rounds spare one server and the agent, whose processes then see the others come and go. Only those
processes are judged; the other figures are printed.
"""

import contextlib
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

import leaks
import steps
from clients import AGENT
from deployment import Deployment
from harness.checks import check, passed
from harness.traffic import Traffic
from judge import Judge

SPARED = ("m1", AGENT)
MIB = 1024 * 1024
SAMPLE_SECONDS = 1

Sample = dict[str, float]


def run(deployment: Deployment, judge: Judge, minutes: float) -> None:
    """Each phase finishes its last round, and the second has enough rounds for a verdict."""
    started = time.monotonic()
    with _phase("full rounds", deployment) as samples:
        while time.monotonic() < started + minutes * 60 / 3:
            steps.run(steps.one_round(), deployment, judge)
            samples.append(_measure(deployment))
    rounds: list[list[Sample]] = []
    with _phase(f"rounds that spare {' and '.join(SPARED)}", deployment) as samples:
        while len(rounds) < leaks.ROUNDS_MIN or time.monotonic() < started + minutes * 60:
            rounds.append(_sampled_round(deployment, judge))
            samples.append(_measure(deployment))
    judge.problems += _find_leaks(rounds)


@contextlib.contextmanager
def _phase(title: str, deployment: Deployment) -> Iterator[list[Sample]]:
    print(f"== {title}")
    samples = [_measure(deployment)]
    try:
        yield samples
    finally:
        if len(samples) > 1:
            _print_growth(title, samples)


def _sampled_round(deployment: Deployment, judge: Judge) -> list[Sample]:
    sampler = Traffic("samples", lambda: _measure_spared(deployment), SAMPLE_SECONDS)
    steps.run(steps.one_round(SPARED), deployment, judge)
    sampler.finish()
    return [it.result for it in sampler.outcomes]


def _find_leaks(rounds: list[list[Sample]]) -> list[str]:
    found = []
    print("\n== each round's lowest memory beyond the store, and its median descriptors and threads")
    for name in rounds[0][0]:
        rule = next(rule for resource, rule in leaks.RULES.items() if name.endswith(resource))
        values = [[sample[name] for sample in samples] for samples in rounds]
        print(f"{name:<28}", *(f"{round(rule.level(it), 1):>7g}" for it in values))
        if leaks.keeps_growing(values, rule):
            found.append(f"{name}: keeps growing by at least {rule.margin} in each third of the rounds")
    if not found:
        passed("no spared process keeps growing")
    return found


def _measure(deployment: Deployment) -> Sample:
    sample = {"orders written": len(deployment.clients.successes("etcd3"))}
    for place, node in deployment.nodes.items():
        sample |= _measure_process(place, node.process.pid)
        sample[f"{place} stored sockets"] = len(node.store.stored)
        sample[f"{place} disk, MiB"] = _allocated_bytes(node.data_dir) / MIB
    return sample | _measure_wrapper(deployment)


def _measure_spared(deployment: Deployment) -> Sample:
    sample: Sample = {}
    for place in SPARED:
        node, memory = deployment.nodes[place], f"{place} memory, MiB"
        sample |= _measure_process(place, node.process.pid)
        sample[memory] = leaks.beyond_store(sample[memory], _allocated_bytes(node.data_dir / "rows") / MIB)
    return sample | _measure_wrapper(deployment)


def _measure_wrapper(deployment: Deployment) -> Sample:
    wrapper = next(it for it in deployment.nodes[AGENT].host.processes if it.name == "web")
    return _measure_process(f"{AGENT} `skein run`", wrapper.pid)


def _measure_process(name: str, pid: int) -> Sample:
    # Anonymous memory leaves out the pages of the binary, which come and go with the page cache.
    kibibytes = re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    check(kibibytes, f"{name} has exited")
    return {
        f"{name} memory, MiB": int(kibibytes[1]) / 1024,
        f"{name} descriptors": len(list(Path(f"/proc/{pid}/fd").iterdir())),
        f"{name} threads": len(list(Path(f"/proc/{pid}/task").iterdir())),
    }


def _allocated_bytes(directory: Path) -> int:
    total = 0
    # Unlike rglob, this tolerates a directory that is removed meanwhile.
    for parent, _, files in os.walk(directory):
        for file in files:
            with contextlib.suppress(FileNotFoundError):
                total += Path(parent, file).stat().st_blocks * 512
    return total


def _print_growth(title: str, samples: list[Sample]) -> None:
    """The growth leaves out the first round if there are more, because caches and pools fill in it."""
    steady = samples[1:] if len(samples) > 2 else samples
    print(f"\n== growth in {title}\n{'':<28}{'per round':>10}   at the start, and after each round")
    for name in samples[0]:
        growth = (steady[-1][name] - steady[0][name]) / max(len(steady) - 1, 1)
        print(f"{name:<28}{growth:>+10.1f} ", *(f"{round(it[name], 1):>7g}" for it in samples))
