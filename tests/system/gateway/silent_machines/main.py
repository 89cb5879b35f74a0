#!/usr/bin/env python3
# tier: ci
# area: proxy
# summary: A machine that loses power or its network costs clients no more than the targets allow
# needs: root ip nft unshare nsenter nginx=deb:nginx python:h2=pip:h2==4.*
# takes: 70s
"""Each seed draws an upstream, protocols, a balancer and a fault, and judges what the clients got.

Seeds 1 to 100 are outages. Seeds 101 to 200 are routine events, such as a deploy, a restart or the removal of a node.
scenario.py explains the faults, and verdict.py has the targets. A seed fixes the scenario, but not the timing.
The times in a failure count from the fault, and the directory that it keeps lists all requests in clients.txt.
"""

import argparse
import asyncio
import json
import shutil
import sys
from dataclasses import asdict, dataclass, field

import comparison
from harness.checks import check, passed
from harness.sandbox import sandbox
from operations import trial_of
from scenario import Scenario, draw
from testbed import Testbed
from verdict import judge

# A reboot with a warm pool, a Service, two machines off, a node that is not a prober, and a 5 s cut.
CI_SEEDS = (6, 13, 26, 89, 98)
# Starting a mesh takes most of a trial's CPU time.
START_INTERVAL = 2


@dataclass
class Outcome:
    problems: list[str]
    cells: dict[str, str] = field(default_factory=dict)
    lag: float = 0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--seed", type=int, nargs="+", help=f"default: {' '.join(map(str, CI_SEEDS))}")
    add("--count", type=int, default=1, help="run this many seeds, counting up from each --seed")
    add("--jobs", type=int, default=12, help="the number of trials that run side by side")
    add("--list", action="store_true", help="only print the scenarios")
    compare = "instead, measure Skein and HAProxy under these faults or all, and print a Markdown table"
    add("--compare", nargs="*", choices=sorted({it.fault for it in comparison.FAULTS}), help=compare)
    add("--trial", help=argparse.SUPPRESS)
    add("--measure", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def run_trial(scenario: Scenario, measures: bool) -> None:
    """Runs in a process and in namespaces of its own, and prints an Outcome."""
    with sandbox(isolated=True) as box:
        record = asyncio.run(trial_of(scenario)(Testbed(box, scenario)).run())
        outcome = Outcome([], comparison.measure(record)) if measures else Outcome(judge(record))
        outcome.lag = record.lag
        print(json.dumps(asdict(outcome)), flush=True)
        lines = [f"first failure of {ip}: {at - record.injected:.1f} s" for ip, at in record.first_failures.items()]
        lines += [f"repaired: {record.repaired - record.injected:.1f} s, back: {record.back - record.injected:.1f} s"]
        lines += [it.describe(record.injected) for it in record.streams + record.requests]
        box.write("clients.txt", "\n".join(lines) + "\n")
        # The write-ahead logs of many failed seeds would fill the disk.
        for data in box.home.glob("n?/skein-data"):
            shutil.rmtree(data, ignore_errors=True)
        check(not outcome.problems, "a target was missed")


async def run_all(trials: dict[str, Scenario], jobs: int, *flags: str) -> list[Outcome]:
    permits, starting = asyncio.Semaphore(jobs), asyncio.Lock()

    async def run(name: str, scenario: Scenario) -> Outcome:
        async with permits:
            async with starting:
                command = sys.executable, __file__, "--trial", json.dumps(asdict(scenario)), *flags
                pipe = asyncio.subprocess.PIPE
                process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)
                await asyncio.sleep(START_INTERVAL)
            output, log = (it.decode(errors="replace") for it in await process.communicate())
        outcome = Outcome(**json.loads(output)) if output else Outcome([f"the trial did not finish:\n{log}"])
        lag = f" (the clients stalled for {outcome.lag:.1f} s)" * (outcome.lag > 1)
        kept = [line.removeprefix("--- ") for line in log.splitlines() if output and line.startswith("--- the logs")]
        verdict = "FAILED" if outcome.problems else "ok"
        print(f"{verdict}: {name}: {scenario}{lag}", *outcome.problems, *kept, sep="\n    ", flush=True)
        return outcome

    # The longest go first, so that none runs alone at the end.
    order = sorted(trials, key=lambda name: -trials[name].seconds)
    tasks = {name: asyncio.create_task(run(name, trials[name])) for name in order}
    return [await tasks[name] for name in trials]


def main() -> None:
    options = parse_options()
    seeds = [first + offset for first in options.seed or CI_SEEDS for offset in range(options.count)]
    trials = {f"seed {seed}": draw(seed) for seed in seeds}
    if options.trial:
        run_trial(Scenario(**json.loads(options.trial)), options.measure)
    elif options.list:
        print(*(f"{name}: {scenario}" for name, scenario in trials.items()), sep="\n")
    elif options.compare is not None:
        if not shutil.which("haproxy"):
            sys.exit("--compare needs haproxy; install Debian's package")
        trials = {f"trial {number}": it for number, it in enumerate(comparison.trials(options.compare), 1)}
        outcomes = asyncio.run(run_all(trials, options.jobs, "--measure"))
        if any(it.problems for it in outcomes):
            sys.exit("FAILED: not every trial finished")
        print("", comparison.table([it.cells for it in outcomes]), "", sep="\n")
    else:
        outcomes = asyncio.run(run_all(trials, options.jobs))
        if failed := [name.split()[1] for name, it in zip(trials, outcomes, strict=True) if it.problems]:
            repeat = f"tests/system/run silent-machines --seed {' '.join(failed)}"
            sys.exit(f"FAILED: {len(failed)} of {len(trials)} seeds; repeat them with `{repeat}`")
        passed(f"all {len(trials)} seeds meet the targets")


if __name__ == "__main__":
    main()
