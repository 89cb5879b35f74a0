"""What became of each change, and whether that is good enough."""

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from catalogue import Case

LAYOUTS = ("spread", "one-node")
MODES = ("default", "no-sample", "unguarded")
SECONDS_MAX = 30
MISSED_PERCENT_MAX = 5
# Allows 2 of 20 bad changes, and 1 of 15 harmless ones.
BLIND_MISSED_PERCENT_MAX = 10

ROW = "{:<5}{:<42}{:<10}{:<11}{:<9}{:<28}{:<10}{:<10}{:>7}"
HEADER = ROW.format("", "change", "layout", "mode", "n3", "outcome", "reached", "harmed", "seconds")


@dataclass(frozen=True)
class Trial:
    case: Case
    layout: str
    mode: str


@dataclass
class Result:
    trial: Trial
    has_agent: bool
    # `refused`, `applied` without stages, the state of the roll-out, or `error` if the trial could not be judged.
    outcome: str = "error"
    # Whether the revert came after the roll-out had completed.
    is_late: bool = False
    # The nodes that got the change, those whose clients were harmed, and those where that was not by a service call.
    reached: set[str] = field(default_factory=set)
    harmed: set[str] = field(default_factory=set)
    harmed_at_edge: set[str] = field(default_factory=set)
    # From the start of the command until it has ended and no new request fails. Infinite if the harm lasts.
    seconds: float = float("inf")
    evidence: list[str] = field(default_factory=list)

    @property
    def has_completed(self) -> bool:
        return self.outcome in ("completed", "applied")

    @property
    def label(self) -> str:
        if self.outcome != "reverted":
            return self.outcome
        return "reverted later" if self.is_late or len(self.reached) > 1 else "reverted at the first node"

    @property
    def is_right(self) -> bool:
        if not self.trial.case.is_bad:
            return self.has_completed and not self.harmed
        if self.trial.mode == "unguarded":
            return self.has_completed and bool(self.harmed)
        if self.trial.case.is_blind:
            return self.label in ("refused", "reverted at the first node")
        if self.trial.case.watch and self.outcome == "reverted":
            return self.seconds < float("inf")
        # One node that fails service calls harms their callers on every node.
        is_contained = len(self.reached) <= 1 and self.harmed_at_edge <= self.reached
        confirms = self.trial.case.config.get("RolloutPolicy/default", {}).get("confirm_not_judged", False)
        is_stopped = self.outcome in ("refused", "reverted") or (self.outcome == "paused" and confirms)
        return is_stopped and is_contained and self.seconds <= SECONDS_MAX

    @property
    def is_known_miss(self) -> bool:
        trial = self.trial
        is_listed = trial.case.known_miss == {"layout": trial.layout, "mode": trial.mode}
        return is_listed and self.has_completed and not self.is_right

    def row(self) -> str:
        trial = self.trial
        setting = (trial.case.name, trial.layout, trial.mode, "agent" if self.has_agent else "server")
        nodes = (",".join(sorted(it)) or "-" for it in (self.reached, self.harmed))
        return ROW.format("ok" if self.is_right else "MISS", *setting, self.label, *nodes, f"{self.seconds:.1f}")


def totals(results: Sequence[Result]) -> Iterator[str]:
    for title, group in _groups(results):
        right = [it for it in group if it.is_right]
        outcomes = [it.label for it in group]
        line = f"{title}: {len(right)} of {len(group)} right ({len(right) / len(group):.1%}); "
        line += ", ".join(f"{outcomes.count(it)} {it}" for it in sorted(set(outcomes)))
        if seconds := [it.seconds for it in group if it.reached]:
            line += f"; roll-outs took {statistics.median(seconds):.0f} s (median), at most {max(seconds):.0f} s"
        if known := [it.trial.case.name for it in group if it.is_known_miss]:
            line += f"; known misses: {', '.join(known)}"
        yield line


def problems(results: Sequence[Result]) -> Iterator[str]:
    for it in results:
        case, mode = it.trial.case, it.trial.mode
        name = f"{case.name} ({it.trial.layout}, {mode})"
        if it.outcome == "error":
            yield f"{name} could not be judged"
        elif not case.is_bad and it.harmed:
            yield f"{name} harmed clients"
        elif mode == "unguarded":
            yield from [] if it.is_right else [f"{name} harmed no client"]
        elif case.is_blind or it.is_known_miss:
            continue
        elif case.is_bad and it.has_completed:
            yield f"{name} completed"
        elif it.seconds == float("inf"):
            yield f"{name} left clients failing"
    for title, group in _groups(results):
        missed = sum(not it.is_right for it in group)
        limit = BLIND_MISSED_PERCENT_MAX if group[0].trial.case.is_blind else MISSED_PERCENT_MAX
        # Known misses count towards the limit, but alone they do not fail a run of a few cases.
        if missed * 100 > limit * len(group) and missed > sum(it.is_known_miss for it in group):
            yield f"{title}: {missed} of {len(group)} missed, which is more than {limit} %"


def _groups(results: Sequence[Result]) -> Iterator[tuple[str, list[Result]]]:
    for mode in MODES:
        for title, is_bad in (("bad", True), ("harmless", False)):
            if group := [it for it in results if (it.trial.mode, it.trial.case.is_bad) == (mode, is_bad)]:
                yield f"{title} changes, {mode}", group
