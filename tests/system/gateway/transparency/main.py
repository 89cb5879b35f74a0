#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: What works directly and through Caddy, nginx or HAProxy also works through Skein, with no settings
# needs: root ip unshare openssl node caddy nginx=deb:nginx
# needs: haproxy=deb:haproxy,apt:liblua5.3-0,apt:libopentracing-c-wrapper0
# needs: python:grpc python:aioquic=pip:aioquic==1.* python:h2=pip:h2==4.*
# needs: node:socket.io=npm:socket.io@4 node:socket.io-client=npm:socket.io-client@4 node:ws=npm:ws@8
# takes: 6m
# timeout: 20m
"""Runs one table of cases against the same applications by each path of proxies.py.

A case that works directly and through a peer must work through Skein, over each of its protocols. The exception is a
case that names a defence, which docs/reference/http-behaviour.md must list.
"""

import argparse
import asyncio
import contextlib
import itertools
import re
import resource
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import crowds
import grpc
import grpc_application
import messages
import sessions
from clients import DOMAIN
from harness.addresses import Ports
from harness.certificates import make_certificate
from harness.checks import TIMEOUT_SECONDS, Failure, check, passed
from harness.sandbox import Sandbox, sandbox
from model import HTTP, Case, Disruption, Group, Trial
from proxies import PATHS, Applications, Direct, Proxy
from verdict import Outcomes, Verdict

# A proxy holds two descriptors for each stream of a crowd.
DESCRIPTORS = 2 * crowds.STREAMS + 6000
SHORT_TRIALS_AT_ONCE = 8
# If all long trials began at once, their clients would be too busy to finish their handshakes in time.
START_INTERVAL_SECONDS = 0.03


class Testbed:
    def __init__(self, box: Sandbox, applications: Applications, cases: list[Case]) -> None:
        self.applications, self.cases = applications, cases
        self.outcomes: Outcomes = {}
        self.short_trials = asyncio.Semaphore(SHORT_TRIALS_AT_ONCE)
        self.starting = asyncio.Lock()
        self.proxies = {
            group: [path(box, applications, group) for path in PATHS if self._rows(path, group)] for group in Group
        }

    def run(self) -> Outcomes:
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda it: it.start(), itertools.chain(*self.proxies.values())))
        asyncio.run(self._run_groups())
        return self.outcomes

    def _rows(self, path: type[Proxy], group: Group) -> list[tuple[Case, str]]:
        longest_first = sorted(self.cases, key=lambda it: -it.seconds)
        return [(case, it) for case in longest_first if case.group == group for it in protocols(case, path)]

    async def _run_groups(self) -> None:
        # For the blocking uploads and config changes, which all run at once.
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(64))
        monitor = asyncio.create_task(report_stalls())
        async with grpc_application.serve(self.applications.grpc):
            await asyncio.gather(self._run_group(Group.SHARED), self._run_group(Group.CHANGE), self._run_in_turn())
        monitor.cancel()

    async def _run_in_turn(self) -> None:
        """A crowd would delay the requests that must finish within a stop's drain time."""
        await self._run_group(Group.STOP)
        for proxy in self.proxies[Group.CROWD]:
            await self._run_path(proxy, Group.CROWD)

    async def _run_group(self, group: Group) -> None:
        await asyncio.gather(*(self._run_path(proxy, group) for proxy in self.proxies[group]))

    async def _run_path(self, proxy: Proxy, group: Group) -> None:
        disruption = Disruption({Group.CHANGE: proxy.change, Group.STOP: proxy.stop}.get(group, lambda: None))
        trials = [Trial(case, proxy, protocol, disruption) for case, protocol in self._rows(type(proxy), group)]
        if group == Group.CROWD:
            for trial in trials:
                await self._run_trial(trial)
        else:
            await asyncio.gather(*map(self._run_trial, trials))
        print(f"finished: {proxy.name}", flush=True)
        await asyncio.to_thread(proxy.kill)

    async def _run_trial(self, trial: Trial) -> None:
        case, error = trial.case, ""
        if case.seconds:
            async with self.starting:
                await asyncio.sleep(START_INTERVAL_SECONDS)
        async with contextlib.nullcontext() if case.seconds else self.short_trials, trial.cleanup:
            try:
                async with asyncio.timeout(case.seconds + TIMEOUT_SECONDS * (1 if case.group == Group.SHARED else 2)):
                    await case.run(trial)
            except Exception as raised:
                error = describe(raised)
        trial.disruption.arrive(trial)
        self.outcomes[case.name, trial.protocol, trial.proxy.label] = error


async def report_stalls() -> None:
    """A long stall of the clients makes a proxy time them out, which would otherwise look like a failure of its own."""
    while True:
        began = time.monotonic()
        await asyncio.sleep(1)
        if (stall := time.monotonic() - began - 1) > 2:
            print(f"warning: the clients stalled for {stall:.0f} s", flush=True)


def protocols(case: Case, path: type[Proxy]) -> list[str]:
    if path is Direct and case.protocols[0] in HTTP:
        return ["h1"]
    return [it for it in case.protocols if it in path.protocols]


def describe(error: Exception) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        text = f"{error.code().name} {error.details()}"
    else:
        text = str(error) if isinstance(error, Failure) else repr(error)
    return " ".join(text.split())[:140] or "no output"


def select_cases() -> list[Case]:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pattern", nargs="?", default="", help="only the cases whose name matches, such as '^target'")
    parser.add_argument("--max-wait", type=int, metavar="SECONDS", help="leave out the cases that wait longer")
    options = parser.parse_args()
    cases = [
        it for it in [*sessions.cases(), *crowds.cases(), *messages.cases()] if re.search(options.pattern, it.name)
    ]
    cases = [it for it in cases if options.max_wait is None or it.seconds <= options.max_wait]
    if not cases:
        parser.error("no case matches")
    return sorted(cases, key=lambda it: it.family)


def main(box: Sandbox, cases: list[Case]) -> list[str]:
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    check(limit >= DESCRIPTORS, f"`ulimit -Hn` is {limit}; raise it to {DESCRIPTORS}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    make_certificate(box, "site", f"DNS:{DOMAIN}")
    ports = Ports()
    applications = Applications(ports["http"], ports["grpc"], ports["tcp"])
    script = Path(__file__).resolve().with_name("application.js")
    application = box.start("application", "node", script, applications.http, applications.tcp)
    application.wait_for("listening")
    outcomes = Testbed(box, applications, cases).run()
    check(application.poll() is None, "the application exited")
    verdict = Verdict(cases, outcomes)
    verdict.print()
    return list(verdict.problems())


if __name__ == "__main__":
    selected = select_cases()
    with sandbox(isolated=True) as host:
        problems = main(host, selected)
    # Outside the sandbox, which would print the logs of every proxy after the table.
    if problems:
        raise SystemExit("FAILED: " + "; ".join(problems))
    passed(f"Skein is transparent in {len(selected)} cases")
