"""Decides whether a process keeps growing. It measures nothing itself."""

from collections.abc import Callable, Sequence
from itertools import pairwise
from statistics import median
from typing import NamedTuple

# Caches and pools fill in these.
WARM_UP_ROUNDS = 1
PARTS = 3
ROUNDS_MIN = WARM_UP_ROUNDS + PARTS


class Rule(NamedTuple):
    # Reduces a round's samples to one figure.
    level: Callable[[Sequence[float]], float]
    # A smaller rise is noise.
    margin: float


# Memory counts after what is released from time to time. Descriptors dip whenever a peer is down.
RULES = {"memory, MiB": Rule(min, 4), "descriptors": Rule(median, 8), "threads": Rule(median, 2)}


def beyond_store(memory: float, backend: float) -> float:
    """What a backend of this size does not explain. Its data is in memory twice: in the store, and in sled's cache.

    The backend grows until it is rebuilt, which can take longer than a whole soak.
    """
    return memory - 2 * backend


def keeps_growing(rounds: Sequence[Sequence[float]], rule: Rule) -> bool:
    """Whether the lowest level rises by the margin from each third of the rounds to the next.

    A peak, a single step, and a rise that is released again all leave one third no higher than the one before it.
    """
    if len(rounds) < ROUNDS_MIN:
        raise ValueError(f"a verdict needs {ROUNDS_MIN} rounds, and there are {len(rounds)}")
    levels = [rule.level(it) for it in rounds[WARM_UP_ROUNDS:]]
    bounds = [len(levels) * part // PARTS for part in range(PARTS + 1)]
    floors = [min(levels[start:end]) for start, end in pairwise(bounds)]
    return all(later - earlier >= rule.margin for earlier, later in pairwise(floors))
