#!/usr/bin/env python3
# tier: long
# area: store operations compat
# summary: An operator who goes as fast as the manual's gates allow never loses the quorum, despite a further fault
# needs: root ip unshare nsenter nft cc etcdctl cargo git /dev/fuse
# takes: 10m
# timeout: 90m
"""Restarts, upgrades or replaces three servers as fast as the manual's gates allow, while a further fault is present.

The gates are `doctor --can-stop`, systemd's readiness, SYNCED, a new server's vote and `member remove`. If the fault
keeps one shut, it is repaired and the operator goes on. A writer, `skein lock` and an `etcdctl watch` with one endpoint
run throughout. A seed fixes the scenario, but not the timing. It fails if:

- a stop that the gates allowed leaves no majority with a loaded store and a log, or no server that clients can reach
- a write is acknowledged while no majority has a log, or a server lacks an acknowledged write at the end
- the lock or the watch ends, or the watch misses an event
- a gate stays shut without a reason

The first rule cannot tell a learner from a voter. So in a third of the seeds, a stopped server stays down until the
others have acknowledged a write.

An upgrade starts from the latest release, whose binary `tests/compat/release` provides.
"""

import argparse
import os
import subprocess
import sys
import time

from clients import Clients
from faults import FAULTS
from harness.checks import Failure, Fatal, check, passed
from harness.paths import ROOT
from harness.sandbox import sandbox
from judge import Judge
from runbook import Runbook
from scenario import Scenario, draw
from testbed import Testbed, report

# Restarts with no fault, a deleted log, blocked client ports, crashes and a hung mount; upgrades without systemd and
# with a dead machine; replacements with a deleted directory and a hung disk.
DEFAULT_SEEDS = (15, 2, 22, 46, 54, 25, 12, 62, 35)
# No gate can know of a fault at once. The manual allows 5 s for a stall, which is the longest.
FAULT_AGE_SECONDS = 8


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--seed", type=int, nargs="+", default=DEFAULT_SEEDS, help="default: %(default)s")
    add("--count", type=int, default=1, help="run this many seeds, counting up from each --seed")
    add("--megabytes", type=int, default=300, help="the size of the store; default: %(default)s")
    add("--list", action="store_true", help="only print the scenarios")
    add("--trial", type=int, help=argparse.SUPPRESS)
    return parser.parse_args()


def run_trial(scenario: Scenario, megabytes: int) -> None:
    """Runs in a process and in namespaces of its own."""
    with sandbox(isolated=True) as box:
        program = os.environ["SKEIN_PREVIOUS"] if scenario.procedure == "upgrade" else "skein"
        bed = Testbed(box, program, scenario.has_systemd)
        fault = FAULTS[scenario.fault](bed)
        fault.prepare()
        bed.found()
        bed.fill(megabytes)
        order = bed.leader_last()
        victim, watched = order[scenario.victim], order[scenario.watched]
        clients = Clients(box, watched)
        report(f"the store has {megabytes} MB; the order is {', '.join(it.name for it in order)}")
        fault.inject(victim, watched)
        time.sleep(FAULT_AGE_SECONDS * fault.may_shut_gates)

        judge, errors = Judge(bed, clients), []
        runbook = Runbook(bed, scenario, fault, clients, judge)
        try:
            runbook.run(order)
            runbook.repair()
            judge.check_data()
        except (Failure, Fatal) as error:
            errors.append(str(error))
        report(f"{len(clients.writes())} writes were acknowledged, and {len(clients.writer.errors())} failed")
        problems = judge.problems() + errors
        check(not problems, "\n        ".join(problems))


def main() -> None:
    options = parse_options()
    if options.trial is not None:
        return run_trial(draw(options.trial), options.megabytes)
    scenarios = {seed: draw(seed) for first in options.seed for seed in range(first, first + options.count)}
    if options.list:
        return print(*(f"seed {seed}: {scenario}" for seed, scenario in scenarios.items()), sep="\n")
    if any(it.procedure == "upgrade" for it in scenarios.values()):
        # Before the isolation, because a build needs the network.
        release = subprocess.check_output([ROOT / "tests/compat/release"], text=True)
        os.environ["SKEIN_PREVIOUS"] = release.strip()
    failed = []
    for seed, scenario in scenarios.items():
        print(f"seed {seed}: {scenario}", flush=True)
        if subprocess.call([sys.executable, __file__, f"--trial={seed}", f"--megabytes={options.megabytes}"]) != 0:
            failed.append(str(seed))
    if failed:
        repeat = f"tests/system/run obey-the-tools --megabytes {options.megabytes} --seed {' '.join(failed)}"
        sys.exit(f"FAILED: {len(failed)} of {len(scenarios)} seeds; repeat them with `{repeat}`")
    passed(f"the gates kept the quorum, the writes, the lock and the watch in all {len(scenarios)} seeds")


if __name__ == "__main__":
    main()
