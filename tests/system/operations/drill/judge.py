"""Compares what the places show with the incidents, and collects the misses."""

import contextlib
import time
from collections.abc import Callable, Iterator

from harness.checks import TRANSIENT_ERRORS, passed, until
from harness.nodes import Node
from harness.prometheus import is_due_to_load
from incidents import Batch, Incident
from places import Observation, Places, Report

POLL_SECONDS = 2
REQUIRED_FIELDS = ("severity", "since_ms", "cause", "remedy", "command")


def about(incident: Incident, reports: list[Report]) -> list[Report]:
    return [it for it in reports if it.is_about(incident.code, incident.subject)]


def lists(incident: Incident, seen: Observation) -> dict[str, list[Report] | None]:
    """The reports about the incident in each list of current problems. A node that was not scraped has None."""
    exporters = [*seen.overviews, *([incident.agent.name] if incident.agent else [])]
    return {
        "doctor": about(incident, seen.doctor),
        **{f"overview@{node}": about(incident, reports) for node, reports in seen.overviews.items()},
        **{f"metric@{it}": about(incident, seen.metrics[it]) if it in seen.metrics else None for it in exporters},
    }


def is_open(incident: Incident, seen: Observation) -> bool:
    """Whether the newest event about the incident is a beginning."""
    return any(it.fields["severity"] != "info" for it in about(incident, seen.events)[:1])


def lacks(incident: Incident, seen: Observation) -> list[str]:
    """What is missing while the incident lasts."""
    found = lists(incident, seen)
    missing = [place for place, reports in found.items() if not reports]
    missing += [] if is_open(incident, seen) else ["events"]
    if len(alerts := about(incident, seen.alerts)) != 1:
        missing.append(f"a single alert ({len(alerts)} fire)" if alerts else "alert")
    problems = {place: [it.fields for it in reports or () if "code" in it.fields] for place, reports in found.items()}
    missing += [f"a single entry in {place}" for place, entries in problems.items() if len(entries) > 1]
    if len({it["severity"] for entries in problems.values() for it in entries}) > 1:
        missing.append("the same severity everywhere")
    for place, entries in problems.items():
        for problem in entries if not place.startswith("metric") else ():
            missing += [f"`{name}` in {place}" for name in REQUIRED_FIELDS if not problem.get(name)]
            if incident.change and (problem["change"] or {}).get("message") != incident.change:
                missing.append(f"the change in {place}")
    return missing


def remains(incident: Incident, seen: Observation) -> list[str]:
    """Where the incident still shows after its repair."""
    left = [place for place, reports in lists(incident, seen).items() if reports != []]
    left += ["events"] if is_open(incident, seen) else []
    return left + (["alert"] if about(incident, seen.alerts) else [])


def flaps(incident: Incident, events: list[Report], start_ms: float) -> bool:
    """Whether the problem has ended more than once. Each end restarts the `for` time of its alert."""
    fields = [it.fields for it in about(incident, events) if it.fields.get("code")]
    return sum(it["severity"] == "info" and it["time_ms"] >= start_ms for it in fields) > 1


def false_alarms(incidents: list[Incident], seen: Observation) -> list[str]:
    """The firing alerts that no incident explains."""
    explained = [key for it in incidents for key in [(it.code, it.subject), *it.side_effects]]
    alerts = [it.fields for it in seen.alerts if not any(it.is_about(*key) for key in explained)]
    return sorted({describe_alert(it) for it in alerts if not is_due_to_load(it)})


def describe_alert(labels: dict[str, str]) -> str:
    return " ".join(labels[it] for it in ("alertname", "code", "subject") if it in labels)


class Judge:
    """Waits up to `patience` seconds for each expectation, and continues after a miss."""

    def __init__(self, places: Places, patience: float) -> None:
        self.places, self.patience = places, patience
        self.misses: list[str] = []
        self.incident_count = 0
        # The incidents of the batches that are running.
        self._active: list[Incident] = []

    def record(self, goal: str, miss: str) -> None:
        if miss:
            self.misses.append(goal)
            print(f"MISS: {goal}: {miss}", flush=True)
        else:
            passed(goal)

    @contextlib.contextmanager
    def expecting(self, goal: str) -> Iterator[None]:
        """Records a failure of the block as a miss."""
        try:
            yield
        except TRANSIENT_ERRORS as error:
            self.record(goal, str(error))
        else:
            self.record(goal, "")

    @contextlib.contextmanager
    def during(self, batch: Batch) -> Iterator[None]:
        """Causes the incidents, runs the block once they show, repairs them, and prints a line for each."""
        print(f"== {batch.title} ({time.strftime('%H:%M:%S', time.gmtime())})", flush=True)
        incidents, earlier = batch.incidents, self._active
        self._active, start_ms = [*earlier, *incidents], time.time() * 1000
        with contextlib.ExitStack() as faults:
            for incident in incidents:
                faults.enter_context(incident.fault)
            broken = self._settle(batch.servers, lambda seen: any(lacks(it, seen) for it in incidents))
            alarms = false_alarms(self._active, broken)
            yield
        self._active = earlier
        servers = self.places.bed.mesh.servers
        repaired = self._settle(servers, lambda seen: any(remains(it, seen) for it in incidents))
        for it in incidents:
            misses = {"lacks": lacks(it, broken), "stays in": remains(it, repaired)}
            texts = [f"{verb} {', '.join(places)}" for verb, places in misses.items() if places]
            texts += ["ends and begins again"] if flaps(it, repaired.events, start_ms) else []
            self.record(f"{it.title} ({it.code} {it.subject})", "; ".join(texts))
        self.incident_count += len(incidents)
        alarms += [f"{it} (after the repair)" for it in false_alarms(earlier, repaired)]
        self.record(f"{batch.title}: no other alert fires", ", ".join(alarms))

    def run(self, batch: Batch) -> None:
        with self.during(batch):
            pass

    def _settle(self, servers: list[Node], is_wrong: Callable[[Observation], bool]) -> Observation:
        """The first observation that is right and has no false alarm, or else the last."""
        deadline = time.monotonic() + self.patience
        while True:
            seen = until("every place responds", lambda: self.places.observe(servers))
            if not (is_wrong(seen) or false_alarms(self._active, seen)) or time.monotonic() > deadline:
                return seen
            time.sleep(POLL_SECONDS)
