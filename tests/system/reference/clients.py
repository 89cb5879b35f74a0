"""The steady clients: which there are, what each depends on, and what happened to its requests.

The programs in load/ send the requests. Each gets its clients as a JSON argument, and prints a JSON line per request:
the client's name, followed by the fields of an Outcome. On the laptop, addresses.json has each place's address.
"""

import itertools
import json
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from pathlib import Path

from harness.hosts import Host
from harness.traffic import Outcome

LOAD = Path(__file__).with_name("load")
# A request that takes longer has stalled. Skein needs up to 7 s to notice a silent node.
TIMEOUT_SECONDS = 10

# A place is a role in the deployment. It keeps its name when its machine is replaced by one at another address.
SERVERS = ("m1", "m2", "m3")
AGENT = "m9"
PLACES = (*SERVERS, AGENT)

COMMANDS = {
    "visitors": ("python3", LOAD / "visitors.py"),
    "staff": ("python3", LOAD / "staff.py"),
    "orders": ("node", LOAD / "orders.js"),
    "worker": ("skein", "run", "worker", "--", "python3", LOAD / "worker.py"),
}
# The kind, its program, the places that have such a client, and the seconds between its requests.
KINDS = [
    ("page", "visitors", PLACES, 1),
    ("partner", "visitors", PLACES, 1),
    ("customer", "visitors", PLACES, 1),
    ("port-80", "visitors", PLACES, 0.5),
    ("news", "visitors", ("m1", AGENT), 2),
    ("signed-in", "staff", PLACES, 1),
    ("report", "staff", ("m1", AGENT), 1),
    ("stock", "staff", PLACES, 0.5),
    ("basket", "staff", ("m2", AGENT), 1),
    ("etcd3", "orders", SERVERS, 0.5),
    ("by-proxy", "worker", PLACES, 1),
    ("by-dns", "worker", PLACES, 0.5),
    ("denied", "worker", PLACES, 1),
    ("billing", "worker", ("m2",), 0.25),
    ("redis", "worker", ("m1",), 0.25),
]


@dataclass
class Client:
    """Sends one request at a time, always through the node at `place`."""

    kind: str
    program: str
    place: str
    pause_seconds: float
    outcomes: list[Outcome] = field(default_factory=list)

    @property
    def name(self) -> str:
        return f"{self.kind}@{self.place}"

    def has_succeeded(self, since: float) -> bool:
        recent = itertools.takewhile(lambda it: it.started > since, reversed(self.outcomes))
        return any(not it.error for it in recent)


class Clients:
    def __init__(self) -> None:
        clients = [Client(kind, program, place, pause) for kind, program, places, pause in KINDS for place in places]
        self._by_name = {it.name: it for it in clients}
        self._bytes_read: dict[Path, int] = {}

    def start(self, program: str, host: Host, places: Collection[str]) -> None:
        """Starts the program's clients of these places."""
        argument = [
            {"name": it.name, "kind": it.kind, "place": it.place, "pause": it.pause_seconds}
            for it in self._by_name.values()
            if it.program == program and it.place in places
        ]
        host.start(program, *COMMANDS[program], json.dumps(argument), env={"TIMEOUT_SECONDS": str(TIMEOUT_SECONDS)})
        self._bytes_read.setdefault(host.home / f"{program}.out", 0)

    def all(self) -> Iterable[Client]:
        """Every client, with its outcomes until now."""
        for path, offset in self._bytes_read.items():
            with path.open("rb") as file:
                file.seek(offset)
                *lines, _unfinished = file.read().split(b"\n")
            for line in lines:
                self._bytes_read[path] += len(line) + 1
                name, *fields = json.loads(line)
                self._by_name[name].outcomes.append(Outcome(*fields))
        return self._by_name.values()

    def successes(self, kind: str) -> list[Outcome]:
        return [it for client in self.all() if client.kind == kind for it in client.outcomes if not it.error]
