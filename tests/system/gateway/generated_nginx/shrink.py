"""Reduces failing cases while they keep their class of difference."""

from collections.abc import Generator
from dataclasses import dataclass, replace

from causes import classify
from model import Case
from reported import unreported
from testbed import Run, Testbed


@dataclass
class Example:
    kind: str
    run: Run
    index: int
    description: str


def examples(run: Run) -> dict[str, Example]:
    """The first example of each class of failure in the run."""
    if run.error and not run.invalid:
        return {"error": Example("error", run, 0, " ".join(run.error.split()))}
    found: dict[str, Example] = {}
    for index, it in unreported(run):
        text = f"{it.request} => {it.header or it.aspect}: nginx {it.expected!r}, Skein {it.found!r}"
        kind = classify(it)
        found.setdefault(kind, Example(kind, run, index, text))
    return found


def candidates(example: Example) -> Generator[Case, bool, None]:
    """Yields smaller cases, and is sent whether each one still fails."""
    case, trace = example.run.case, example.run.traces[example.index]
    config, removed = case.config, set()
    # A rate limit depends on the earlier requests.
    is_counted = "limit_req " in config.text
    case = replace(case, requests=case.requests[0 if is_counted else example.index : example.index + 1])
    unvisited = {it for it in config.lines if config.is_traced(it) and it not in trace}
    if (yield replace(case, config=config.without(unvisited))):
        removed = unvisited
    # Without `listen` or the server's `root`, the proxies would leave the testbed's addresses and files.
    lines = [it for it, line in config.lines.items() if not line.startswith(("}", "listen", "root ${DIR}/www;"))]
    leaves = [it for it in lines if not config.lines[it].endswith("{")]
    queue = [[it] for it in lines if config.lines[it].endswith("{") and it not in trace]
    queue += [leaves[len(leaves) * it // 4 : len(leaves) * (it + 1) // 4] for it in range(4)]
    for group in queue:
        if not (group := sorted(set(group).intersection(config.remaining(removed)))):
            continue
        if (yield replace(case, config=config.without(removed.union(group)))):
            removed = removed.union(group)
        elif half := len(group) // 2:
            queue += [group[:half], group[half:]]


def shrink(testbed: Testbed, failures: list[Example], steps: int) -> dict[str, Example]:
    """All classes take each step together, so that they share one `apply`."""
    smallest = {it.kind: it for it in failures}
    searches = {it.kind: candidates(it) for it in failures}
    cases = {kind: next(search) for kind, search in searches.items()}
    for _ in range(steps):
        for kind, run in zip(list(cases), testbed.run(list(cases.values())), strict=True):
            found = examples(run).get(kind)
            smallest[kind] = found or smallest[kind]
            try:
                cases[kind] = searches[kind].send(bool(found))
            except StopIteration:
                del cases[kind]
    return smallest
