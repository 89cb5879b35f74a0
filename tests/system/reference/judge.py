"""Decides whether a step passed."""

import contextlib
import math
import re
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from clients import SERVERS, Client
from deployment import Deployment
from harness.checks import Failure, check, passed, until
from harness.traffic import Outcome
from observations import OBSERVERS, stored_jobs, stored_orders, without_error_rates


@dataclass
class Outage:
    """A time in which a place's machine is down. A restart of its node is no outage."""

    place: str
    start: float
    end: float = math.inf

    def excuses(self, client: Client, request: Outcome) -> bool:
        return client.place == self.place and request.ended >= self.start and request.started <= self.end


class Judge:
    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.problems: list[str] = []
        self._step = ""
        self._accepts_error_rates = self._accepts_full_store = False
        self._findings: list[tuple[str, str]] = []
        self._outages: list[Outage] = []
        self._requests_judged: Counter[str] = Counter()
        self._orders_given_up: set[str] = set()

    @contextlib.contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Judges everything since the previous step, once the deployment has recovered from the block."""
        print(f"-- {name}", flush=True)
        self._step, self._findings, started = name, [], time.monotonic()
        self._accepts_error_rates = self._accepts_full_store = False
        try:
            yield
            self.deployment.wait_for_instances()
            self.wait_for_progress()
            self._read_back()
            self._wait_until_quiet()
            # Clients are sequential, so this also ends every request that is still waiting.
            self.wait_for_progress()
        finally:
            print(f"{self._judge_requests()}, in {time.monotonic() - started:.0f} s")
            for (source, symptom), count in Counter(self._findings).items():
                self._fail(f"{source} ({count}x): {symptom}")

    def report(self, source: str, symptom: str) -> None:
        """`source` is a client, such as `page@m1`, or a tool."""
        self._findings.append((source, symptom))

    def accept_error_rates(self) -> None:
        """Lets this step end before its errors have left the dashboard's rates, which takes up to 15 s."""
        self._accepts_error_rates = True

    def accept_full_store(self) -> None:
        """Excuses this step's orders if the store refuses them for lack of space."""
        self._accepts_full_store = True

    def begin_outage(self, place: str) -> None:
        self._outages.append(Outage(place, time.monotonic()))

    def end_outage(self, place: str) -> None:
        next(it for it in reversed(self._outages) if it.place == place).end = time.monotonic()

    def give_up_orders(self, since: float) -> None:
        """Orders that were acknowledged between `since` and now need not survive."""
        self._orders_given_up |= {it.result for it in self.deployment.clients.successes("etcd3") if it.ended >= since}

    def wait_for_progress(self) -> None:
        """Waits until each client that has a path succeeds with a request that starts after this call."""
        since, down = time.monotonic(), {it.place for it in self._outages if it.end == math.inf}

        def all_have_progressed() -> bool:
            clients = self.deployment.clients.all()
            stuck = [it.name for it in clients if it.place not in down and not it.has_succeeded(since)]
            check(not stuck, f"not {', '.join(stuck)}")
            return True

        until("every client makes progress", all_have_progressed)

    def wait_until_blamed(self, place: str) -> None:
        """Waits until each observer reports that this node is down, and no other."""
        name = self.deployment.nodes[place].name

        def all_name_it() -> bool:
            for source, observe in OBSERVERS.items():
                complaints = list(observe(self.deployment))
                blamed = [match[1] for it in complaints if (match := re.fullmatch(r"(?:node )?(\S+) is down", it))]
                check(blamed == [name], f"{source} reports {complaints}")
            return True

        until(f"{name} is reported as down", all_name_it)
        passed(f"status, doctor and the dashboard report that {name} is down")

    def _wait_until_quiet(self) -> None:
        started, last_complaint = time.monotonic(), ""

        def are_quiet() -> bool:
            nonlocal last_complaint
            for source, observe in OBSERVERS.items():
                complaints = observe(self.deployment)
                if self._accepts_error_rates:
                    complaints = without_error_rates(complaints)
                if unexpected := list(complaints):
                    last_complaint = f"{source} reports {unexpected}"
                    raise Failure(last_complaint)
            return True

        until("status, doctor and the dashboard are quiet", are_quiet)
        if last_complaint:
            print(f"quiet after {time.monotonic() - started:.0f} s; until then: {last_complaint}")

    def _read_back(self) -> None:
        deployment = self.deployment
        orders = {it.result for it in deployment.clients.successes("etcd3")} - self._orders_given_up
        jobs = {it.result for it in deployment.clients.successes("redis")}
        with ThreadPoolExecutor() as pool:
            copies = list(pool.map(lambda it: (f"the store on {it}", orders, stored_orders(deployment, it)), SERVERS))
        for name, acknowledged, stored in [*copies, ("Redis", jobs, stored_jobs(deployment))]:
            if lost := acknowledged - stored:
                self._fail(f"{name} lacks {len(lost)} of {len(acknowledged)} acknowledged writes, such as {min(lost)}")

    def _judge_requests(self) -> str:
        succeeded = excused = failed = 0
        for client in self.deployment.clients.all():
            for request in client.outcomes[self._requests_judged[client.name] :]:
                if not request.error:
                    succeeded += 1
                elif "wrong result" not in request.error and any(it.excuses(client, request) for it in self._outages):
                    excused += 1
                elif self._accepts_full_store and client.kind == "etcd3" and "space exceeded" in request.error:
                    excused += 1
                else:
                    failed += 1
                    self.report(client.name, request.error)
            self._requests_judged[client.name] = len(client.outcomes)
        return f"{succeeded} requests succeeded, {failed} failed and {excused} had no path"

    def _fail(self, problem: str) -> None:
        print(f"FAILED: {problem}", flush=True)
        self.problems.append(f"{self._step}: {problem}")
