#!/usr/bin/env python3
# tier: ci
# area: operations
# summary: Three machines form one mesh despite a newcomer's mistakes, by following the remedies in the errors
# needs: root ip unshare nsenter script
# takes: 40s
"""Each seed draws one or two mistakes, and a newcomer makes them while setting up three servers with `init` and `join`.

Every attempt must end in the right mesh, or with an error whose remedy works. mistakes.py lists the mistakes, and
newcomer.py follows the remedies. A seed fixes the mistakes, but not their timing.
"""

import argparse
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

from harness.checks import Failure, Fatal, check, check_equal, passed, until
from harness.machines import Bridge, Machine
from harness.sandbox import sandbox
from mistakes import Kind, Mistake, draw
from newcomer import SETTLE_SECONDS, Newcomer
from shell import Shell

# An old directory, a unit, a lost quorum, and a shared, a copied and an unreachable address, with Ctrl-C.
CI_SEEDS = (24, 26, 41, 42)
# Each trial has four machines, and four addresses of the bridge.
TRIALS_MAX = 60
SHARED_ADDRESS = "10.0.2.15"
UNUSED_ADDRESS = "10.88.0.250"


class Trial:
    def __init__(self, bridge: Bridge, slot: int, seed: int) -> None:
        self.mistakes = draw(seed)
        *self.shells, self.elsewhere = [Shell(Machine(bridge, 4 * slot + it, f"s{seed}-m{it}")) for it in (1, 2, 3, 4)]
        self.newcomer, self.first = Newcomer(self.shells), self.shells[0]

    def run(self) -> None:
        for mistake in self.mistakes:
            self.prepare(mistake)
        self.found()
        later = [shell for shell in self.shells[1:] if not self.join(shell)]
        for shell in later:
            if not shell.is_running():
                shell.start(token=self.newcomer.token)
            self.newcomer.join(shell)
        for mistake in self.mistakes:
            if mistake.kind is Kind.REMOVED:
                self.join_again(self.shells[mistake.machine])
        self.judge()

    def of(self, shell: Shell) -> list[Mistake]:
        return [it for it in self.mistakes if self.shells[it.machine] is shell]

    def prepare(self, mistake: Mistake) -> None:
        """Makes a mistake that precedes the mesh."""
        shell = self.shells[mistake.machine]
        if mistake.kind in (Kind.SECOND_INIT, Kind.SECOND_INIT_IN_UNIT) and not shell.path("").exists():
            shell.start(token=None)
            until("the second init runs", shell.mesh, SETTLE_SECONDS)
            shell.interrupt()
        elif mistake.kind is Kind.STARTED_OVER and not shell.path("").exists():
            earlier = Newcomer(self.shells)
            self.first.start(advertise=self.first.machine.address, data_dir=f"earlier-{shell.name}")
            earlier.found()
            shell.start(token=earlier.token)
            earlier.join(shell)
            shell.interrupt()
            self.first.interrupt()
        elif mistake.kind is Kind.SHARED_ADDRESS and "nat0" not in self.first.machine.ip("link"):
            for machine in (it.machine for it in self.shells):
                machine.ip("link add name nat0 up type veth peer name nat1")
                machine.ip("link set nat1 up")
                machine.ip(f"address add {SHARED_ADDRESS}/24 dev nat0")
                machine.ip("route replace default via 10.0.2.2")

    def found(self) -> None:
        first, mistakes = self.first, self.of(self.first)
        is_mistyped = any(it.kind is Kind.UNREACHABLE_ADDRESS for it in mistakes)
        first.start(advertise=UNUSED_ADDRESS if is_mistyped else None, data_dir="skein-data")
        is_left = False
        for mistake in (it for it in mistakes if it.kind is Kind.CTRL_C):
            is_left = "later" in mistake.variant
            self.interrupt(first, mistake.step)
            first.start(**({"data_dir": "other"} if "--data-dir" in mistake.variant else {}))
        self.newcomer.found()
        if is_left:
            first.interrupt()

    def join(self, shell: Shell) -> bool:
        """Returns whether the machine has joined, or else was left for later."""
        changes: dict[str, object] = {"token": self.newcomer.token}
        for mistake in self.of(shell):
            if mistake.kind is not Kind.CTRL_C:
                changes |= self.wrong_arguments(shell, mistake)
                continue
            shell.start(**changes)
            self.interrupt(shell, mistake.step)
            if "later" in mistake.variant:
                return False
            changes |= {"data_dir": "other"} if "--data-dir" in mistake.variant else {}
        shell.start(**changes)
        self.newcomer.join(shell)
        return True

    def wrong_arguments(self, shell: Shell, mistake: Mistake) -> dict[str, object]:
        if mistake.kind is Kind.OTHER_TOKEN:
            return {"token": self.other_token(mistake.variant)}
        if mistake.kind is Kind.COPIED_ADDRESS:
            other = self.first if "first" in mistake.variant else next(it for it in self.shells[1:] if it is not shell)
            return {"advertise": other.machine.address}
        if mistake.kind is Kind.UNREACHABLE_ADDRESS:
            return {"advertise": UNUSED_ADDRESS}
        if "--server" in mistake.variant:
            return {"server": self.first.machine.address}
        return {"is_unit": True} if mistake.kind is Kind.SECOND_INIT_IN_UNIT else {}

    def other_token(self, variant: str) -> str:
        other = Newcomer([self.elsewhere])
        self.elsewhere.start(data_dir=f"mesh-{len(self.elsewhere.history)}")
        other.found()
        if "stopped" in variant:
            self.elsewhere.interrupt()
        elif "replaced" in variant:
            self.elsewhere.start(data_dir=f"mesh-{len(self.elsewhere.history)}")
            until("the replacement runs", self.elsewhere.mesh, SETTLE_SECONDS)
        return other.token

    def interrupt(self, shell: Shell, step: str) -> None:
        def is_reached() -> bool:
            return step == "nothing" or bool(shell.mesh() if step == "voter" else shell.path(step).exists())

        # The steps are milliseconds apart. One that another mistake prevents is never reached.
        deadline = time.monotonic() + 20
        while shell.is_running() and not is_reached() and time.monotonic() < deadline:
            time.sleep(0.001)
        shell.interrupt()

    def join_again(self, shell: Shell) -> None:
        shell.interrupt()
        self.first.ask("member", "remove", shell.name)
        self.newcomer.token = self.first.ask("token", "create", "--role", "server")["token"]
        shell.start(token=self.newcomer.token, is_unit=False)
        self.newcomer.join(shell)

    def judge(self) -> None:
        first, names = self.first, [it.name for it in self.shells]
        until("one server may fail", lambda: first.ask("status")["failure_tolerance"] == 1, SETTLE_SECONDS)
        status = first.ask("status")
        check_equal("the nodes", [it["name"] for it in status["nodes"] if it["state"] != "DOWN"], names)
        identities = first.ask("identity", "list")["identities"]
        check_equal("the identities", sorted(it["name"] for it in identities), names)
        first.ask("put", "greeting", "hello")
        for shell in self.shells:
            value = shell.machine.skein("get", "greeting", "--data-dir", shell.command.data_dir)
            check_equal(f"the key on {shell.name}", value.strip(), "hello")
            findings = until(f"doctor passes on {shell.name}", lambda it=shell: it.ask("doctor"))["findings"]
            check("join token" not in str(findings), f"{shell.name} reports a problem with its token")
        for shell in self.shells[1:]:
            until(f"{shell.name} reports its mesh", lambda it=shell: self.has_reported(it, status["mesh_id"]), 30)
        printed = first.screen()
        if re.search(r"skein join \S+", printed):
            check(f"--data-dir {first.command.data_dir}\n" in printed, "the printed command lacks init's --data-dir")

    @staticmethod
    def has_reported(shell: Shell, mesh: str) -> bool:
        screen = shell.screen()
        if not (report := re.search(rf"mesh {mesh}\b.*It has (\d) servers", screen)):
            # Without a terminal, only the first start reports.
            return shell.command.is_unit and len(shell.history) > 1
        advice = {"2": "Both must keep running", "3": "survives the loss of"}[report[1]]
        check(advice in screen, f"{shell.name} reports {report[1]} servers without `{advice}`")
        return True


def attempt(bridge: Bridge, slot: int, seed: int) -> str | None:
    """Returns the failure."""
    trial = Trial(bridge, slot, seed)
    described = f"seed {seed}: {'; '.join(map(str, trial.mistakes))}"
    try:
        trial.run()
    except (Failure, Fatal) as error:
        print(f"failed: {described}: {error}", flush=True)
        return f"seed {seed}"
    finally:
        for shell in (*trial.shells, trial.elsewhere):
            shell.machine.kill_all()
            # Each log takes 64 MiB at once.
            for log in shell.machine.home.glob("*/wal"):
                shutil.rmtree(log)
    passed(f"{described} [{', '.join(trial.newcomer.followed) or 'no remedy needed'}]")
    return None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, nargs="+", default=CI_SEEDS, help="the seeds to run")
    parser.add_argument("--count", type=int, default=1, help="the number of consecutive seeds to run from each")
    parser.add_argument("--jobs", type=int, default=4, help="the number of trials that run at once")
    options = parser.parse_args()
    seeds = [first + it for first in options.seed for it in range(options.count)]
    check(len(seeds) <= TRIALS_MAX, f"a run has at most {TRIALS_MAX} seeds")
    with sandbox(isolated=True) as box, ThreadPoolExecutor(options.jobs) as pool:
        bridge = Bridge(box)
        failed = [it for it in pool.map(lambda it: attempt(bridge, *it), enumerate(seeds)) if it]
        check(not failed, f"{len(failed)} of {len(seeds)} failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
