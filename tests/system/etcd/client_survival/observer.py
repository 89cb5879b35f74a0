"""Finds the clients' losses, by comparing what they print with what the store holds."""

import itertools
import random
import time
from base64 import b64decode
from collections import defaultdict
from typing import NamedTuple

import clients
from harness.checks import TIMEOUT_SECONDS, check
from harness.hosts import Process
from harness.traffic import Traffic
from service import Service
from stores import Store

WATCHED = {"event": "/app/config/feed", "quiet-event": "/app/quiet"}
HELD = {"/app/leases/": "lease", "/skein/endpoints/default/": "lease", "/locks/": "lock"}
RECOVERY_SECONDS = 40


class Fault(NamedTuple):
    phase: str
    number: int


class Job(NamedTuple):
    worker: str
    name: str


class Loss(NamedTuple):
    kind: str
    worker: str
    fault: Fault
    amount: int = 1
    detail: str = ""

    @property
    def client(self) -> str:
        return self.worker.partition("-")[0]


class Write(NamedTuple):
    worker: str
    fault: Fault
    is_acknowledged: bool


class Observer:
    """A loss is charged to the `fault` during which it is noticed."""

    def __init__(self, store: Store, commands: dict[str, list[object]], service: Service | None) -> None:
        self.store, self.commands, self.service = store, commands, service
        self.fault = Fault("start", 0)
        self.losses: list[Loss] = []
        self.writes: dict[str, Write] = {}
        self._jobs = {Job(worker, job) for it in commands for worker in clients.workers(it) for job in clients.JOBS[it]}
        self._lines_read: dict[Process, int] = {}
        # The number of the last successful write, the last version of a watched key, or the last followed value.
        self._positions: dict[Job, int] = defaultdict(int)
        self._goals: dict[Job, int] = {}
        self._held: dict[tuple[int, int], Job] = {}
        self._stalled: dict[Job, Fault] = {}

    def start(self) -> None:
        store, values = self.store, itertools.count(1)
        for key in WATCHED.values():
            store.ask("put", key, 0)
        if self.service:
            self.service.start()

        def feed() -> None:
            store.etcdctl(random.choice(store.servers), "put", WATCHED["event"], next(values), seconds=1)

        self._feed = Traffic("writes to the watched key", feed, pause_seconds=0.5)
        self._lines_read = {clients.start(store, name, command): 0 for name, command in self.commands.items()}
        self.wait_for_recovery(TIMEOUT_SECONDS)
        check(not self._stalled, f"these did not start: {sorted(map(' '.join, self._stalled))}")

    def note(self, kind: str, worker: str, amount: int = 1, detail: str = "") -> None:
        self.losses.append(Loss(kind, worker, self.fault, amount, detail))

    def change_service_config(self) -> None:
        if self.service:
            self.service.change_config()

    def wait_for_recovery(self, seconds: float = RECOVERY_SECONDS) -> None:
        """Waits until every job works. One that does not has stalled, and delays no later phase."""
        self.change_service_config()
        self._read_output()
        rows = {name: self.store.read(key)[key] for name, key in WATCHED.items()}
        latest = {name: row["version"] for name, row in rows.items()}
        latest["state"] = max(1, int(b64decode(rows["event"]["value"])))
        self._goals = {job: latest.get(job.name, self._positions[job] + 1) for job in self._jobs}

        def behind() -> set[Job]:
            self._read_output()
            self._read_holders()
            return {job for job, goal in self._goals.items() if self._positions[job] < goal} - set(self._held.values())

        # `until` would run etcdctl often enough to slow the clients down.
        deadline = time.monotonic() + seconds
        while (stalled := behind()) - set(self._stalled) and time.monotonic() < deadline:
            time.sleep(1)
        for job in stalled - set(self._stalled):
            self.note("stalled", job.worker, detail=job.name)
        self._stalled = {job: self._stalled.get(job, self.fault) for job in stalled}

    def finish(self) -> None:
        self._feed.stop()
        if self.service:
            self.service.finish()
        for process in self._lines_read:
            process.kill()
        for job, fault in self._stalled.items():
            if job.name in WATCHED:
                self.losses.append(Loss("lost events", job.worker, fault, self._goals[job] - self._positions[job]))
        stored = self.store.read("/app/writes/")
        for key, write in self.writes.items():
            if key not in stored and write.is_acknowledged:
                self.losses.append(Loss("lost writes", write.worker, write.fault))
            elif key in stored and stored[key]["version"] > 1:
                self.losses.append(Loss("applied twice", write.worker, write.fault))

    def _read_output(self) -> None:
        for process, count in self._lines_read.items():
            check(process.poll() is None, f"{process.name} exited with {process.returncode}")
            for line in process.output().split("\n")[count:-1]:
                self._lines_read[process] += 1
                worker, name, number, *error = line.split()
                self._record(Job(worker, name), int(number), " ".join(error))

    def _record(self, job: Job, number: int, error: str) -> None:
        last = self._positions[job]
        if job.name == "write":
            self.writes[f"/app/writes/{job.worker}/{number}"] = Write(job.worker, self.fault, not error)
        if error:
            self.note("failed writes", job.worker, detail=error)
            return
        if number < last or (job.name in WATCHED and number == last):
            self.note("repeated events", job.worker)
        elif job.name in WATCHED and number > last + 1:
            self.note("lost events", job.worker, number - last - 1)
        self._positions[job] = max(last, number)

    def _read_holders(self) -> None:
        """A lease or lock that was lost and acquired again has another lease id or creation revision."""
        held = {
            (row["lease"], row["create_revision"]): Job(key.removeprefix(prefix).partition("/")[0], name)
            for prefix, name in HELD.items()
            for key, row in self.store.read(prefix).items()
        }
        for job in {job for identity, job in self._held.items() if identity not in held}:
            self.note(f"lost {job.name}s", job.worker)
        self._held = held
