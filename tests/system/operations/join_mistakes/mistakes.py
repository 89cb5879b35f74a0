"""The mistakes that a seed draws."""

import enum
import random
from dataclasses import dataclass


class Kind(enum.Enum):
    SECOND_INIT = "ran `init` too"
    SECOND_INIT_IN_UNIT = "ran `init` too, and joins without a terminal"
    STARTED_OVER = "keeps its directory from an earlier mesh of the same machines"
    REMOVED = "keeps its directory after it was removed"
    OTHER_TOKEN = "uses the token of another mesh"
    CTRL_C = "is interrupted"
    SHARED_ADDRESS = "has the address that every machine has on its default route"
    COPIED_ADDRESS = "advertises another machine's address"
    UNREACHABLE_ADDRESS = "advertises an address that no machine has"


# What exists when Ctrl-C is pressed: nothing, each file in the order of its creation, and a voter.
STEPS = ("nothing", "credentials/key.pem", "credentials/identity.json", "mesh", "voter")

VARIANTS = {
    Kind.OTHER_TOKEN: ("that runs", "that has stopped", "that was replaced"),
    Kind.CTRL_C: ("and repeated", "and repeated with another --data-dir", "and left until later"),
    Kind.SHARED_ADDRESS: ("and joins as printed", "and joins with --server"),
    Kind.COPIED_ADDRESS: ("of the first server", "of the other server"),
}


@dataclass(frozen=True)
class Mistake:
    kind: Kind
    # 0 founds the mesh.
    machine: int
    variant: str
    step: str

    def __str__(self) -> str:
        step = f" at {self.step}" if self.kind is Kind.CTRL_C else ""
        return f"m{self.machine + 1} {self.kind.value}{step} {self.variant}".strip()


def draw(seed: int) -> list[Mistake]:
    """One or two mistakes. If both are on one machine, they happen in this order."""
    dice, mistakes = random.Random(seed), []
    # Ctrl-C has by far the most variants.
    for kind in dice.choices([*Kind, Kind.CTRL_C, Kind.CTRL_C], k=dice.choice((1, 2, 2))):
        can_found = kind in (Kind.CTRL_C, Kind.UNREACHABLE_ADDRESS)
        machine = dice.choice((0, 1, 1, 2) if can_found else (1, 2))
        mistakes.append(Mistake(kind, machine, dice.choice(VARIANTS.get(kind, ("",))), dice.choice(STEPS)))
    return mistakes
