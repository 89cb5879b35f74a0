"""The table of one shape, and its targets."""

from collections.abc import Callable

from ..table import OURS, Figure, Section
from .trial import LARGE, OPERATIONS, SMALL, Cost, Result

SIZES = FEW, MANY = 100, 3000
BASE = f"at {FEW}"
RATIO_MAX = 2
REWRITES_MIB_MAX, REWRITE_CHANGE_MS_MAX = 60, 300

# By size.
Results = dict[int, Result]


def section(shape: str, timed: Results, counted: Results | None) -> Section:
    """The ratio is judged by instructions if they were counted, and otherwise by CPU time."""
    figures = []
    for operation in (it for it in OPERATIONS if it in timed[MANY].costs):
        if counted:
            figures += _work(operation, "million instructions", counted, is_judged=True)
        figures += _work(operation, "ms of CPU", timed, is_judged=not counted)
        figures += _figure(operation, "node's peak", "MiB more than empty", timed, lambda cost: cost.node_mib)
        figures += _figure(operation, "command's peak", "MiB", timed, lambda cost: cost.command_mib)
        if (shape, operation) == ("expressions", LARGE):
            [both] = _figure(operation, "both", "ms of CPU", timed, lambda cost: cost.command + (cost.node or 0))
            figures.append(both.reach(f"≤ {REWRITE_CHANGE_MS_MAX}", REWRITE_CHANGE_MS_MAX))
    resident = {BASE: timed[FEW].resident_mib, OURS: timed[MANY].resident_mib}
    figures.append(Figure("resident afterwards", "MiB more than empty", resident))
    if shape == "expressions":
        figures[-1].reach(f"≤ {REWRITES_MIB_MAX}", REWRITES_MIB_MAX)
    return Section(f"{shape}, at {MANY:,}", [BASE], figures)


def _work(operation: str, unit: str, results: Results, is_judged: bool) -> list[Figure]:
    figures = _figure(operation, "node", unit, results, lambda cost: cost.node)
    figures += _figure(operation, "command", unit, results, lambda cost: cost.command)
    if is_judged and operation == SMALL:
        for figure in figures:
            figure.reach(f"≤ {RATIO_MAX} ×", RATIO_MAX, of=BASE)
    return figures


def _figure(
    operation: str, subject: str, unit: str, results: Results, value: Callable[[Cost], float | None]
) -> list[Figure]:
    """Empty if the operation has no such figure."""
    values = {BASE: value(results[FEW].costs[operation]), OURS: value(results[MANY].costs[operation])}
    return [] if values[OURS] is None else [Figure(f"{operation}: {subject}", unit, values)]
