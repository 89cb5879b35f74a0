"""What a seed draws."""

import random
from dataclasses import dataclass

from faults import FAULTS

PROCEDURES = ("restart", "upgrade", "replace")
# For each way to restart that the manual shows, the gates that follow the restart.
GATES = (("ready", "synced"), ("ready",), ("synced",))


@dataclass(frozen=True)
class Scenario:
    """Servers are given by their position in the operator's order, in which the leader is last."""

    procedure: str
    fault: str
    gates: tuple[str, ...]
    watched: int
    victim: int
    # A stopped server starts again only once the others have acknowledged a write, as after a slow reboot.
    stays_down: bool

    @property
    def has_systemd(self) -> bool:
        return "ready" in self.gates

    def __str__(self) -> str:
        pace = ", ".join(("can-stop", *["stays down"] * self.stays_down, *self.gates))
        return f"{self.procedure} ({pace}), fault {self.fault}, victim {self.victim + 1}, watched {self.watched + 1}"


def draw(seed: int) -> Scenario:
    rng = random.Random(seed)
    procedure = rng.choice(PROCEDURES)
    fault = rng.choice(list(FAULTS))
    watched, victim = rng.sample(range(3), 2)
    return Scenario(procedure, fault, rng.choice(GATES), watched, victim, stays_down=rng.random() < 1 / 3)
