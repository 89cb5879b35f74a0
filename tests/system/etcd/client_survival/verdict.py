"""The tables, and the comparison of the stores."""

import math
from collections import Counter
from collections.abc import Iterator

from clients import OWN
from observer import Loss, Observer

KINDS = (
    *("failed writes", "lost writes", "applied twice", "lost events", "repeated events"),
    *("lost leases", "lost locks", "stalled", "open streams"),
)
# No timing and no library excuses these.
NEVER = ("lost writes", "open streams")
SIGNIFICANCE = 0.001


def print_tables(observers: list[Observer]) -> None:
    for client in observers[0].commands:
        print(f"\n{client:<22}", *KINDS, sep="  ")
        for observer in observers:
            losses = [it for it in observer.losses if it.client == client]
            writes = sum(it.worker.startswith(client) for it in observer.writes.values())
            _print_row(f"{observer.store.name}, {writes} writes", losses)
            for phase in dict.fromkeys(it.fault.phase for it in losses):
                _print_row(f"  {phase}", [it for it in losses if it.fault.phase == phase])
        for observer in observers:
            if details := _details([it for it in observer.losses if it.client == client]):
                print(f"on {observer.store.name}:{details}")
    print(flush=True)


def problems(losses: dict[str, list[Loss]]) -> Iterator[str]:
    for client, kind in sorted({(it.client, it.kind) for it in losses.get("skein", [])}):
        skein, etcd = (
            [it for it in losses.get(store, []) if (it.client, it.kind) == (client, kind)]
            for store in ("skein", "etcd")
        )
        phases = list(dict.fromkeys(it.fault.phase for it in skein))
        if client in OWN or kind in NEVER:
            yield f"{client}: {kind} in {', '.join(phases)}"
        elif "etcd" in losses:
            for phase in [*phases, None]:
                ours, theirs = ([it for it in found if phase in (None, it.fault.phase)] for found in (skein, etcd))
                if _chance(_incidents(ours), _incidents(theirs)) < SIGNIFICANCE:
                    counts = f"{_incidents(ours)} incidents, and {_incidents(theirs)} on etcd"
                    yield f"{client}: {kind} in {phase or 'the whole run'}: {counts}"


def _incidents(losses: list[Loss]) -> int:
    """One worker's losses in one fault are not independent, so they count once."""
    return len({(it.worker, it.fault) for it in losses})


def _chance(skein: int, etcd: int) -> float:
    """The probability that Skein has at least this share of the incidents if both stores are equally good."""
    total = skein + etcd
    return sum(math.comb(total, it) for it in range(skein, total + 1)) / 2**total


def _details(losses: list[Loss]) -> str:
    details = Counter(f"{it.kind}: {it.detail[:200]}" for it in losses if it.detail)
    return "".join(f"\n    {count}x {detail}" for detail, count in details.most_common(10))


def _print_row(label: str, losses: list[Loss]) -> None:
    cells = (f"{sum(it.amount for it in losses if it.kind == kind):>{len(kind)}}" for kind in KINDS)
    print(f"{label:<22}", *cells, sep="  ")
