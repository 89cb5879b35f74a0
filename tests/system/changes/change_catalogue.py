#!/usr/bin/env python3
# tier: long
# area: changes
# summary: Bad changes are refused or stop at one node, and harmless ones complete, on real meshes under traffic
# needs: root ip unshare openssl python:yaml socat=apt:socat wat2wasm=apt:wabt
# takes: 30m
# timeout: 60m
# alone: its meshes fill two cores, and it judges how long each roll-out takes
"""Runs the catalogue of changes. README.md describes it."""

import argparse
import asyncio
import json
import random
import resource
import sys
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch

import backends
import catalogue
import fixtures
import provider
from harness.checks import check
from harness.sandbox import Sandbox, sandbox
from results import HEADER, LAYOUTS, MODES, Result, Trial, problems, totals
from testbed import Testbed

STALL_SECONDS = 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a case, a pattern like 'udp-*', `bad` or `harmless`")
    parser.add_argument("--set", choices=catalogue.SETS, default="main", help="default: %(default)s")
    parser.add_argument("--once", action="store_true", help="default to the layout `spread` and the mode `default`")
    parser.add_argument("--layout", action="append", choices=LAYOUTS, help="default: both")
    parser.add_argument("--mode", action="append", choices=MODES, help="default: `default`, and `no-sample` if bad")
    parser.add_argument("--meshes", type=int, default=8, help="how many run side by side; default: %(default)s")
    parser.add_argument("--verbose", action="store_true", help="print the evidence of every trial, not only of misses")
    options = parser.parse_args()
    if not 1 <= options.meshes <= 64:
        parser.error("--meshes must be from 1 to 64")
    if options.once:
        options.layout, options.mode = options.layout or ["spread"], options.mode or ["default"]
    cases = catalogue.load(options.set)
    for name in options.names:
        if not any(matches(case, name) for case in cases):
            parser.error(f"no case matches {name!r}; they are in {catalogue.SETS[options.set]}")
    trials = deque(
        Trial(case, layout, mode)
        for case in cases
        if any(matches(case, name) for name in options.names or ["*"])
        for mode in options.mode or (["default", "no-sample"] if case.is_bad else ["default"])
        if not (mode == "no-sample" and case.needs_sample)
        for layout in options.layout or LAYOUTS
    )
    if not trials:
        parser.error("none of these cases runs in that mode")
    # Similar cases would otherwise run together, the most expensive ones too.
    random.Random(0).shuffle(trials)
    with sandbox(isolated=True) as box:
        if options.set == "main":
            gaps = list(catalogue.gaps(cases, json.loads(box.skein("config", "schema"))))
            check(not gaps, "; ".join(gaps))
        box.replace_file("/etc/resolv.conf", "nameserver 127.0.0.1\n")
        # Each request that hangs holds two sockets.
        _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
        results = asyncio.run(run(box, trials, min(options.meshes, len(trials)), options.verbose))
        print("", *totals(results), sep="\n")
        found = "".join(f"\n  {it}" for it in problems(results))
        # Only an error needs the nodes' logs. A miss has printed its evidence.
        check(all(it.outcome != "error" for it in results), found)
    sys.exit(f"FAILED:{found}" if found else 0)


def matches(case: catalogue.Case, pattern: str) -> bool:
    return fnmatch(case.name, pattern) or pattern == ("bad" if case.is_bad else "harmless")


async def run(box: Sandbox, trials: deque[Trial], meshes: int, is_verbose: bool) -> list[Result]:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(meshes))
    variables = fixtures.create(box) | provider.start(box) | await backends.start(box.home)
    results: list[Result] = []
    is_blind = trials[0].case.is_blind
    # Meshes that form all at once would starve each other of CPU.
    forming = asyncio.Semaphore(2)

    async def work(number: int) -> None:
        async with forming:
            testbed = await asyncio.to_thread(Testbed, box, number, variables, 3 if is_blind or number % 2 else 2)
        while trials:
            result = await run_trial(testbed, trials.popleft())
            results.append(result)
            print(result.row(), *(result.evidence if is_verbose or not result.is_right else []), sep="\n       ")

    print(HEADER)
    await asyncio.gather(*(work(it + 1) for it in range(meshes)))
    return results


async def run_trial(testbed: Testbed, trial: Trial) -> Result:
    """A stall of this process stops every client and backend, so a trial with one is repeated, once."""
    stall = asyncio.create_task(next_stall())
    result = await testbed.run(trial)
    has_stalled = stall.done()
    stall.cancel()
    # Nothing excuses a bad change that completes.
    if not has_stalled or (trial.case.is_bad and result.has_completed):
        return result
    print(f"repeating {trial.case.name} ({result.outcome}): the load stalled for {stall.result():.1f} s")
    return await testbed.run(trial)


async def next_stall() -> float:
    while True:
        due = time.monotonic() + 0.5
        await asyncio.sleep(0.5)
        if (delay := time.monotonic() - due) > STALL_SECONDS:
            return delay


if __name__ == "__main__":
    main()
