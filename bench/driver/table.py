"""Figures, goals, and how both are shown.

Owns the shape of the JSON. Never measures.
"""

import dataclasses
import math
import statistics

OURS = "Skein"
# Another build of Skein, from `--baseline`.
BASELINE = "baseline"


@dataclasses.dataclass
class Figure:
    """One line of a table: what it is, its unit, and a number for each that was measured."""
    name: str
    unit: str
    values: dict
    goals: list = dataclasses.field(default_factory=list)

    def reach(self, words, bound, of=None, at_least=False):
        """Adds a goal: ours against a bound, or against a multiple of a peer's figure."""
        ours, base = self.values.get(OURS), 1 if of is None else self.values.get(of)
        met = None
        if ours is not None and base is not None:
            met = ours >= bound * base if at_least else ours <= bound * base
        self.goals.append({"goal": words, "met": met})
        return self

    def reach_by_rounds(self, words, ratios, most=1):
        """Adds the goal that ours is no more than a multiple of a peer's, of which each round gave a ratio. It is neither
        met nor missed while chance could explain the difference."""
        low, high = median_interval(ratios)
        met = True if high <= most else False if low > most else None
        self.goals.append({"goal": words, "met": met, "ratio": [low, statistics.median(ratios), high]})
        return self


@dataclasses.dataclass
class Section:
    """One table: a title, the peers in the order of their columns, and the figures."""
    title: str
    peers: list
    figures: list
    notes: list = dataclasses.field(default_factory=list)
    missing: list = dataclasses.field(default_factory=list)

    def name_missing(self, peers):
        """Says in the table which of its peers are not installed, and how to install them."""
        if any(BASELINE in figure.values for figure in self.figures):
            self.peers = [*self.peers, BASELINE]
        self.missing = [name for name in self.peers if name in peers]
        self.notes += [f"{name} is missing; to have it: `{peers[name]}`" for name in self.missing]

    def markdown(self):
        columns = [name for name in [*self.peers, OURS]]
        ratios = [name for name in self.peers
                  if any(name in figure.values and OURS in figure.values
                         for figure in self.figures)]
        head = [self.title, *columns, *(f"÷ {name}" for name in ratios), "goal"]
        lines = [head]
        for figure in self.figures:
            line = [f"{figure.name}, {figure.unit}"]
            line += ["missing" if name in self.missing else shown(figure.values.get(name))
                     for name in columns]
            line += [self.ratio(figure, name) for name in ratios]
            line.append("; ".join(map(verdict, figure.goals)))
            lines.append(line)
        widths = [max(len(line[at]) for line in lines) for at in range(len(head))]
        rows = ["| " + " | ".join(cell.ljust(width) for cell, width in zip(line, widths)) + " |"
                for line in lines]
        rows.insert(1, "|" + "|".join("-" * (width + 2) for width in widths) + "|")
        return "\n".join([*rows, *(f"\n{note}" for note in self.notes)])

    @staticmethod
    def ratio(figure, name):
        ours, theirs = figure.values.get(OURS), figure.values.get(name)
        return f"{ours / theirs:.2f}" if ours is not None and theirs else "–"


def verdict(goal):
    """A goal, and what became of it."""
    marks = {True: "met", False: "**missed**", None: "**undecided**" if "ratio" in goal else "not measured"}
    by_rounds = " ({1:.3f} ×, {0:.3f} to {2:.3f})".format(*goal["ratio"]) if "ratio" in goal else ""
    return f"{goal['goal']}: {marks[goal['met']]}{by_rounds}"


def shown(value):
    """A figure with three digits that mean something."""
    if value is None:
        return "–"
    if value >= 1000:
        return f"{value:,.0f}"
    return f"{value:.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def medians(rounds):
    """From a list of dicts with the same fields to one dict of medians."""
    return {field: statistics.median(one[field] for one in rounds) for field in rounds[0]}


def median_interval(samples):
    """Where the median of what these were drawn from lies, with a confidence of 95 % and whatever its distribution:
    the interval of the sign test. Needs six samples."""
    ordered, count = sorted(samples), len(samples)
    below = lambda rank: sum(math.comb(count, at) for at in range(rank + 1)) / 2 ** count
    rank = max(rank for rank in range(count // 2) if below(rank) <= 0.025)
    return ordered[rank], ordered[-1 - rank]


def percentile(samples, share):
    """By the nearest rank."""
    ordered = sorted(samples)
    return ordered[max(1, -(-len(ordered) * share // 100)) - 1]
