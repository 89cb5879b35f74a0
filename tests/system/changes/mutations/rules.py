"""What the impact must report, given what the clients and upstreams saw before and after a mutation."""

import re
from collections.abc import Iterator

from exchanges import Exchange, Request
from mocks import FALLBACK
from mutate import Mutation
from schema import Tree

PREMISES = ("seen to differ", "opened access", "failed traffic", "fell back", "of metadata")


def sections(impact: Tree) -> tuple[str, ...]:
    """An impact without any is printed as "no difference"."""
    return tuple(it for it in ("rows", "instances", "access", "not_judged_fields") if impact.get(it))


def premises(mutation: Mutation, before: list[Exchange], after: list[Exchange]) -> list[str]:
    seen = (any(map(it, before, after)) for it in (_is_opened, _fails, _falls_back))
    holds = (before != after, *seen, _is_metadata(mutation))
    return [name for name, it in zip(PREMISES, holds, strict=True) if it]


def violations(mutation: Mutation, impact: Tree, before: list[Exchange], after: list[Exchange]) -> Iterator[str]:
    if before != after and not sections(impact):
        yield f"[difference] the impact has none, but {difference(before, after)}"
    if _is_metadata(mutation) and sections(impact):
        yield f"[metadata] the impact has {[impact[it] for it in sections(impact)]}"
    pairs = list(zip(before, after, strict=True))
    opened = [old.request for old, new in pairs if _is_opened(old, new)]
    if opened and not impact.get("access"):
        yield f"[access] the impact opens none, but {opened[0]} is no longer denied"
    for old, new in pairs:
        effects = {it["effect"] for it in impact["rows"] if _covers(it["traffic"], old.request)}
        if (_fails(old, new) or _falls_back(old, new)) and not effects & {"fails", "unknown"}:
            outcome = "the fallback" if new.succeeds else new.status or "no response"
            yield f"[failure] {old.request} gets {outcome}, but " + ("only changes" if effects else "has no row")
            break


def difference(before: list[Exchange], after: list[Exchange]) -> str:
    for old, new in zip(before, after, strict=True):
        if old.status != new.status:
            return f"{old.request} gets {new.status or 'no response'} (was {old.status})"
        if old != new:
            lines = [f"-{it}" for it in old.lines if it not in new.lines]
            lines += [f"+{it}" for it in new.lines if it not in old.lines]
            return f"{old.request} has {[it[:100] for it in lines[:4]] or 'another number of attempts'}"
    return ""


def _is_metadata(mutation: Mutation) -> bool:
    """Segments select Services by the label `tier`."""
    path, value = mutation.place.path, mutation.place.value
    return path[1] in ("labels", "annotations") and "tier" not in (*path, *value)


def _is_opened(old: Exchange, new: Exchange) -> bool:
    return old.request.denied and 200 <= new.status < 300


def _fails(old: Exchange, new: Exchange) -> bool:
    return old.succeeds and not new.succeeds and f"app status: {new.status}" not in new.lines


def _falls_back(old: Exchange, new: Exchange) -> bool:
    return old.succeeds and f"body: {FALLBACK}" in set(new.lines) - set(old.lines)


def _covers(traffic: str, request: Request) -> bool:
    """A row for a port, a server name or a caller counts for the whole site."""
    row = re.fullmatch(r"([A-Z]+) ([^/ ]+)(/.*)", traffic)
    if not row:
        return True
    path = request.path.partition("?")[0]
    is_below = row[3].endswith("/*") and path.startswith(row[3][:-2])
    return (row[1], row[2]) == (request.method, request.host) and (path == row[3] or is_below or "%" in path)
