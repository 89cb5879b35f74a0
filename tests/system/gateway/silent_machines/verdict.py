"""Judges a trial by what its clients got. Each rule returns the cases that break it."""

import json
import math
from collections.abc import Iterable

from clients import Exchange
from operations import SETTLES_WITHIN
from testbed import NEW_RELEASE, OLD_RELEASE
from trial import Record

# The targets, in seconds.
GET_DELAY_PER_ENDPOINT = 7
POST_GRACE = 5
ENDS_WITHIN = 35
USED_AGAIN_WITHIN = 15
WARNS_WITHIN = 90
EJECTS_WITHIN = 60
FROZEN_GET_DELAY = 10
REMOVES_WITHIN = 30
# A release that hangs, or that gets only sparse requests, is undone within this time.
UNDOES_WITHIN = 45
REJOINS_WITHIN = 15
# The default of a Service's `instance_wait`.
INSTANCE_WAIT = 10
# Only for a node that could not be reached during its removal.
UNREADY_WITHIN = 10
LOOKUPS_PER_SECOND = 2
# A request that is this late has waited for a silent machine. One or two may just have waited for the CPU.
WAITED, WAITS_BY_CHANCE = 3, 2

Findings = dict[str, list[str]]


def judge(record: Record) -> list[str]:
    """One line for each broken rule, with an example whose times count from the fault."""
    fault, found = record.scenario.fault, Findings()
    found["a POST arrived twice"] = repeated(record, ("POST", "upload"))
    own_rules = {"hang": hang, "freeze": freeze, "keepalive": keepalive, "deploy": deploy, "remove": removal}
    if rules := (own_rules | {"restart": restart, "move": restart}).get(fault):
        found |= rules(record)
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


def repeated(record: Record, kinds: Iterable[str], limit: int = 1) -> list[str]:
    excess = [(record.kinds[it], it, count) for it, count in record.arrivals.most_common() if count > limit]
    return [f"{kind} {number} arrived {count} times" for kind, number, count in excess if kind in kinds]


def late(at: float, since: float, target: float) -> list[str]:
    return [] if at - since <= target else ["never" if at == math.inf else f"after {at - since:.1f} s"]


def delay(record: Record, it: Exchange) -> float:
    """What the fault added. A request that is sent again also takes the application's time again."""
    return it.end - max(it.start, record.injected) - it.work


def is_repeatable(record: Record, it: Exchange) -> bool:
    """A GET whose response was not cut off. Behind a TCP listener, every request is just a connection."""
    # Only keepalive probes reveal the silence to a request that was acknowledged, and they take longer than 5 s.
    if record.scenario.route == "timeout" and it.start < record.injected:
        return False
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
    may_end = it.fault in ("off", "restart", "move") or (it.fault == "partition" and not it.outlasts_outage)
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


def lost(record: Record) -> Findings:
    return {"a request was lost": cases(record, (it for it in record.requests if it.failed))}


def freeze(record: Record) -> Findings:
    """A waiting GET or HEAD is sent once more if another endpoint is healthy. Other requests wait for the machine."""
    resends = record.scenario.endpoints > 1 and record.scenario.route != "no-retry"
    reads = [it for it in record.requests if it.kind in ("GET", "HEAD")]
    waited = [it for it in reads if delay(record, it) > FROZEN_GET_DELAY]
    found = {
        "a GET or HEAD waited for the frozen machine": cases(record, waited) if resends else [],
        "a GET or HEAD arrived too often": repeated(record, ("GET", "HEAD"), 2 if resends else 1),
        "a PUT, a DELETE or an upgrade arrived twice": repeated(record, ("PUT", "DELETE", "websocket")),
    }
    return found | lost(record) | recovery(record, record.repaired) | streams(record)


def keepalive(record: Record) -> Findings:
    return {"a request was repeated": repeated(record, record.scenario.methods)} | lost(record)


def restart(record: Record) -> Findings:
    """The kill ends requests in flight. Later ones go to another endpoint, or wait if their route retries for long."""
    it = record.scenario
    is_covered = it.victims < it.endpoints or it.route == "patient"
    # A POST may have been written to a pooled connection whose end the proxy had not read yet.
    raced = [post for post in record.requests if post.kind == "POST" and post.status == 502]
    raced = [post for post in raced if post.start < record.injected + 1]
    later = [request for request in record.requests if request.start > record.injected and request not in raced]
    lookups = [at for at in record.lookups if at > record.injected]
    seconds = max(lookups, default=record.injected) - record.injected
    is_flood = len(lookups) > LOOKUPS_PER_SECOND * it.endpoints * (seconds + 1)
    found = {
        "a request that no endpoint received failed": cases(record, (r for r in later if is_covered and r.failed)),
        "the names were resolved too often": [f"{len(lookups)} times in {seconds:.1f} s"] * is_flood,
    }
    return found | sole_outage(record) | streams(record)


def deploy(record: Record) -> Findings:
    it, is_broken = record.scenario, record.scenario.has_bad_release
    expected = OLD_RELEASE if is_broken else NEW_RELEASE
    settled = [request for request in record.requests if request.start > record.repaired + SETTLES_WITHIN]
    wrong = [request for request in settled if request.release and request.release[1] != expected]
    serving = {request.release[0] for request in settled if request.release}
    restarted = sum(count > 1 for count in record.starts)
    ended_well = record.exit_code is not None and (record.exit_code != 0) == is_broken
    unserved = [request for request in record.requests if request.error or not request.release]
    if it.release == "hangs":
        # Stopping that release resets all requests that it has received, and a POST must not be sent again.
        lost = [r for r in unserved if r.kind == "POST" and r.status == 502 and record.arrivals[r.id]]
        if it.endpoints == 1:
            # A call that was held for the start of that release has used up its `instance_wait`.
            held = [r for r in unserved if r.status == 503 and r.end - r.start > INSTANCE_WAIT]
            lost += [r for r in held if record.arrivals[r.id]]
        unserved = [r for r in unserved if r not in lost or r in settled]
    warnings = [str(event["message"]) for event in record.events if event["severity"] != "info"]
    return {
        "the command ended wrongly": [] if ended_well else [f"exit code {record.exit_code}"],
        "a request reached no release": cases(record, unserved),
        "a bad release was undone too late": late(record.repaired, record.injected, UNDOES_WITHIN) if is_broken else [],
        f"an instance does not run {expected}": cases(record, wrong),
        "an instance serves nothing": [f"only {sorted(serving)} do"] * (len(serving) < it.endpoints),
        "a broken release went past the first instance": [f"{restarted} restarted"] * (is_broken and restarted > 1),
        "no event names the release": [f"among {len(record.events)}"] * (NEW_RELEASE not in json.dumps(record.events)),
        "a planned stop caused a warning": warnings if it.release in ("good", "missing") else [],
    }


def removal(record: Record) -> Findings:
    last_ready = max((at for at, is_ready in record.readiness.items() if is_ready), default=-math.inf)
    first_unready = min((at for at, is_ready in record.readiness.items() if not is_ready), default=math.inf)
    is_frozen = record.scenario.removed == "frozen"
    # A frozen node can only learn of its removal afterwards.
    unannounced = [it for it in record.requests if it.failed and it.end < last_ready and not is_frozen]
    after = [it for it in record.requests if it.failed and it.start >= record.rejoined]
    rejoin = {
        "the node was ready too late after it rejoined": late(record.rejoined, record.rejoining, REJOINS_WITHIN),
        "a request failed after the node had rejoined": cases(record, after),
    }
    return (rejoin if record.scenario.rejoins else {}) | {
        "the command failed": [f"exit code {record.exit_code}"] * (record.exit_code != 0),
        "the command took too long": late(record.repaired, record.injected, REMOVES_WITHIN),
        "a request failed while the node was ready": cases(record, unannounced),
        "the removed node was still ready": late(last_ready, record.repaired, UNREADY_WITHIN if is_frozen else 0),
        "the node was unready before its removal": ["at the first poll"] * (first_unready == min(record.readiness)),
        "another node became unready": record.unready_others,
    }
