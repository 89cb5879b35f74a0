"""The trials and the table that compare what each failure costs with Skein and with HAProxy."""

import math
from collections.abc import Collection
from dataclasses import replace

from clients import Exchange
from operations import SETTLES_WITHIN
from scenario import Scenario
from trial import Record
from verdict import WAITED, delay, repeated

COLUMNS = ("Skein, defaults", "Skein with a `probe`", "HAProxy, tuned")
FAULTS = (
    Scenario("off", 40),
    Scenario("off", 12, route="timeout"),
    Scenario("cut", 5),
    Scenario("keepalive", 8),
    Scenario("freeze", 20),
    Scenario("stall", 40),
    Scenario("hang", 90, outlier=True),
    Scenario("restart", 2, 1, route="patient"),
    Scenario("move", 2, 1),
    Scenario("deploy", 0, upstream="service"),
    Scenario("deploy", 0, upstream="service", release="broken"),
    Scenario("deploy", 0, upstream="service", release="hangs"),
    Scenario("remove", 5, upstream="service", nodes=2),
)


def trials(faults: Collection[str]) -> list[Scenario]:
    """Column by column. No `faults` selects all of them."""
    selected = [it for it in FAULTS if not faults or it.fault in faults]
    return [replace(it, **column) for column in ({}, {"probe": True}, {"proxy": "haproxy"}) for it in selected]


def seconds(value: float) -> str:
    return "never" if value == math.inf else f"{max(value, 0):.1f} s"


def failures(exchanges: list[Exchange]) -> str:
    return f"{sum(it.failed for it in exchanges)} of {len(exchanges)}"


def measure_deploy(record: Record) -> dict[str, str]:
    requests = [it for it in record.requests if it.start > record.injected]
    if record.scenario.release == "good":
        return {"A good deploy: requests that fail": failures(requests)}
    # A GET that another instance takes over has waited for the release until then.
    harmed = [it for it in requests if it.failed or delay(record, it) > WAITED]
    last = max((it.start for it in harmed), default=record.injected)
    is_lasting = last > record.repaired + SETTLES_WITHIN
    what = "responds with 500" if record.scenario.release == "broken" else "hangs"
    return {
        f"A release {what}: instances that get it": f"{sum(it > 1 for it in record.starts)} of {len(record.starts)}",
        f"A release {what}: no new request fails after": seconds(math.inf if is_lasting else last - record.injected),
    }


def measure_removal(record: Record) -> dict[str, str]:
    unready = min((at for at, is_ready in record.readiness.items() if not is_ready), default=math.inf)
    sent = [it for it in record.requests if it.start < unready]
    first_failure = min((it.end for it in record.requests if it.failed), default=math.inf)
    return {
        "A node is removed: requests that fail, of those sent while it was ready": failures(sent),
        "A node is removed: from unready to its first failed request": seconds(first_failure - unready),
    }


def measure(record: Record) -> dict[str, str]:
    """The table's cells for this trial, by row."""
    fault, origin = record.scenario.fault, record.injected
    streams = [it for it in record.streams if it.machine in record.victims]
    lost_streams = f"{sum(not it.woke for it in streams)} of {len(streams)}"
    if fault in ("deploy", "remove"):
        return (measure_deploy if fault == "deploy" else measure_removal)(record)
    if fault == "move":
        row = "The only endpoint returns at a new address, with a DNS TTL of 600 s: it is used again after"
        return {row: seconds(record.used_again() - record.back)}
    if fault == "cut":
        return {"The network is cut for 5 s: streams lost": lost_streams}
    if fault == "keepalive":
        twice = repeated(record, record.scenario.methods)
        return {"Keepalive probes are dropped: requests sent twice": str(len(twice))}
    if fault == "freeze":
        longest = max(delay(record, it) for it in record.requests if it.kind == "GET")
        return {
            "The machine freezes for 20 s: longest delay of a GET": seconds(longest),
            "The machine freezes for 20 s: writes sent twice": str(len(repeated(record, ("POST", "PUT", "DELETE")))),
        }
    if fault == "restart":
        later = [it for it in record.requests if origin < it.start < record.back]
        return {"The only endpoint restarts for 2 s, with ten retries: new requests that fail": failures(later)}
    if fault == "stall":
        row = "The application pauses for 40 s: requests lost; streams lost"
        return {row: f"{sum(it.failed for it in record.requests)}; {lost_streams}"}
    if fault == "hang":
        is_skein = record.scenario.proxy == "skein"
        avoided = f"{seconds(record.ejected - origin)}, with `outlier`"
        if record.scenario.probe or not is_skein:
            unserved = [it.start for it in record.requests if it.failed and record.back - it.start > 2]
            avoided = seconds(max(unserved, default=origin) - origin)
        return {
            "The application hangs: no new request fails after": avoided,
            "The application hangs: `doctor` warns after": seconds(record.warned - origin) if is_skein else "-",
        }
    during = [it for it in record.requests if it.start < record.repaired]
    gets, posts = ([it for it in during if it.kind == kind] for kind in ("GET", "POST"))
    if record.scenario.route == "timeout":
        # HAProxy has no timeout for all attempts together.
        new = [it for it in gets if it.start > origin]
        late = sum(it.failed or it.end - it.start > 5 for it in new)
        return {"Power off, with `timeout: 5s`: new GETs that fail": f"{late} of {len(new)}"}
    lost = [it for it in posts if it.failed]
    return {
        "Power off: GETs that fail": failures(gets),
        "Power off: longest delay of a GET": seconds(max(delay(record, it) for it in gets)),
        "Power off: POSTs that fail": failures(posts),
        "Power off: no new POST fails after": seconds(max((it.start for it in lost), default=origin) - origin),
        "Power off: POSTs in flight end within": seconds(max((it.end for it in lost), default=origin) - origin),
        "Power off: streams end within": seconds(max(it.end for it in streams) - origin),
        "The machine is back: requests that fail": failures([it for it in record.requests if it not in during]),
        "The machine is back: it is used again after": seconds(record.used_again() - record.back),
    }


def table(measured: list[dict[str, str]]) -> str:
    """`measured` is in the order of `trials`."""
    rows: dict[str, list[str]] = {}
    for cells in measured:
        for row, cell in cells.items():
            rows.setdefault(row, []).append(cell)
    lines = [["event, with three machines", *COLUMNS], *([row, *cells] for row, cells in rows.items())]
    header, *body = (f"| {' | '.join(line)} |" for line in lines)
    return "\n".join([header, "|---" * len(lines[0]) + "|", *body])
