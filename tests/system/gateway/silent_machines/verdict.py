"""Judges a trial by what its clients got. Each rule returns the cases that break it."""

import math
from collections import Counter
from collections.abc import Iterable

from clients import Exchange
from trial import Record

# The targets, in seconds.
GET_DELAY_PER_ENDPOINT = 7
POST_GRACE = 5
ENDS_WITHIN = 35
USED_AGAIN_WITHIN = 15
WARNS_WITHIN = 90
EJECTS_WITHIN = 60
# A request that is this late has waited for a silent machine. One or two may just have waited for the CPU.
WAITED, WAITS_BY_CHANCE = 3, 2

Findings = dict[str, list[str]]


def judge(record: Record) -> list[str]:
    """One line for each broken rule, with an example whose times count from the fault."""
    fault, found = record.scenario.fault, Findings()
    found["a POST arrived twice"] = [f"POST {it}" for it, count in Counter(record.received_posts).items() if count > 1]
    if fault == "hang":
        found |= hang(record)
    elif fault == "standby":
        found["an unhealthy endpoint got traffic"] = cases(record, (it for it in record.requests if it.machine == "m2"))
    elif fault in ("loss", "stall", "slow", "probers"):
        since = record.injected + USED_AGAIN_WITHIN if fault == "probers" else 0
        found["a request was lost"] = cases(record, (it for it in record.requests if it.failed and it.start > since))
        found |= streams(record)
    else:
        found |= (outage if record.scenario.endpoints > 1 else sole_outage)(record) | streams(record)
    return [f"{rule} ({len(examples)}): {examples[0]}" for rule, examples in found.items() if examples]


def cases(record: Record, exchanges: Iterable[Exchange]) -> list[str]:
    return [it.describe(record.injected) for it in exchanges]


def late(at: float, since: float, target: float) -> list[str]:
    return [] if at - since <= target else ["never" if at == math.inf else f"after {at - since:.1f} s"]


def delay(record: Record, it: Exchange) -> float:
    """What the fault added. A request that is sent again also takes the application's time again."""
    return it.end - max(it.start, record.injected) - it.work


def is_repeatable(record: Record, it: Exchange) -> bool:
    """A GET whose response was not cut off. Behind a TCP listener, every request is just a connection."""
    return it.kind == "GET" and record.scenario.downstream != "tcp" and not (it.status == 200 and it.failed)


def waits_from(record: Record, it: Exchange) -> float:
    """A Service's TCP connections and begun responses last for its `outage_timeout`, or until the machine is back."""
    is_established = record.scenario.downstream == "tcp" or it.status == 200
    return record.repaired if is_established and record.scenario.outlasts_outage else record.injected


def outage(record: Record) -> Findings:
    """Another endpoint works."""
    during = [it for it in record.requests if it.start < record.repaired]
    gets = [it for it in during if is_repeatable(record, it)]
    others = [it for it in during if not is_repeatable(record, it)]
    # A victim to which the node never sent anything cannot have failed a request.
    known = max((it for it in record.first_failures.values() if it < math.inf), default=record.injected)
    limit = GET_DELAY_PER_ENDPOINT * len(record.victims)
    waited = [it for it in during if it.start > known + GET_DELAY_PER_ENDPOINT and delay(record, it) > WAITED]
    broken = {
        "a GET failed": [it for it in gets if it.failed],
        "a GET was delayed too long": [it for it in gets if not it.failed and delay(record, it) > limit],
        "a POST or connection failed after the silence was known": [
            it for it in others if it.failed and (it.start >= known + POST_GRACE or it.end < record.injecting)
        ],
        # A POST that may have arrived gets a 502 or a 504.
        "a request that was never sent failed": [it for it in during if it.status == 503],
        "a request in flight ended too late": [
            it for it in others if it.end - max(it.start, waits_from(record, it)) > ENDS_WITHIN
        ],
        "requests kept waiting for a silent machine": waited if len(waited) > WAITS_BY_CHANCE else [],
    }
    return {rule: cases(record, exchanges) for rule, exchanges in broken.items()} | recovery(record, record.repaired)


def sole_outage(record: Record) -> Findings:
    """Requests may fail until the only endpoint is in use again."""
    return recovery(record, record.used_again())


def recovery(record: Record, since: float) -> Findings:
    after = [it for it in record.requests if it.start >= since]
    stuck = [it for it in after if not it.failed and delay(record, it) > GET_DELAY_PER_ENDPOINT]
    return {
        "a request failed after the machine was back": cases(record, (it for it in after if it.failed)),
        "a request was stuck after the machine was back": cases(record, stuck),
        "the machine was used again too late": late(record.used_again(), record.back, USED_AGAIN_WITHIN),
    }


def streams(record: Record) -> Findings:
    it, cut, lingering = record.scenario, [], []
    may_end = it.fault == "off" or (it.fault == "partition" and not it.outlasts_outage)
    for stream in record.streams:
        if not (may_end and stream.machine in record.victims):
            cut += [stream] * (not stream.woke)
            continue
        # In a one-way partition, data can still arrive for a while.
        silent_since = max(record.injected, *(at for at in stream.arrivals if at < record.repaired))
        # A stream that outlasted a partition had to end only if that lasted too long.
        until = record.repaired if stream.woke else stream.end
        lingering += [stream] * (until - (record.repaired if it.outlasts_outage else silent_since) > ENDS_WITHIN)
    return {"a stream was lost": cases(record, cut), "a stream ended too late": cases(record, lingering)}


def hang(record: Record) -> Findings:
    ejects = record.scenario.outlier and not record.scenario.probe
    return {
        "doctor warned too late": late(record.warned, record.injected, WARNS_WITHIN),
        "the endpoint was ejected too late": late(record.ejected, record.injected, EJECTS_WITHIN) if ejects else [],
    }
