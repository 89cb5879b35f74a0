"""Reads the places in which an operator looks for problems."""

import json
import re
from dataclasses import dataclass
from typing import Any

from harness.checks import check
from harness.client import request
from harness.nodes import Node
from harness.prometheus import Prometheus
from testbed import Testbed

USAGE_EXIT_CODE = 2
# For reports without a code, as those of Skein 0.4: the words that tell the problems of a node or of the store apart.
KEYWORDS = {
    "backup-failing": "saving",
    "backup-unrestorable": "recovery key",
    "clock-offset": "clock",
    "descriptors-low": "open files",
    "disk-full": "data directory",
    "disk-low": "data directory",
    "log-failing": r"access.?log",
    "no-quorum": "no quorum|no leader|quorum lost",
    "node-down": r"down|\bup\b",
    "port-blocked": "cannot be reached",
    "quorum-at-risk": "one more|0 of 3",
    "quota-exceeds-memory": "memory",
    "quota-low": "quota",
    "rollout-paused": "paused",
    "spans-dropped": "spans",
    "store-full": "quota|full",
    "voter-unhealthy": "stall|unhealthy|voter",
}


@dataclass
class Report:
    """A problem, a finding, an event, a series or an alert."""

    fields: dict[str, Any]
    # What is searched if there is no code.
    text: str = ""

    def is_about(self, code: str, subject: str) -> bool:
        if self.fields.get("code"):
            return (self.fields["code"], self.fields["subject"]) == (code, subject)
        name = "" if subject == "store" or subject.startswith("version ") else re.escape(subject.rpartition("/")[2])
        return all(re.search(it, self.text, re.IGNORECASE) for it in (rf"\b{name}\b", KEYWORDS.get(code, "")))


@dataclass
class Observation:
    doctor: list[Report]
    # By the name of the node that reports them.
    overviews: dict[str, list[Report]]
    metrics: dict[str, list[Report]]
    # Newest first.
    events: list[Report]
    alerts: list[Report]


class Places:
    def __init__(self, bed: Testbed, prometheus: Prometheus) -> None:
        self.bed, self.prometheus, self.tls = bed, prometheus, bed.monitor_tls()
        self.names = {node.address("admin"): node.name for node in bed.mesh.nodes}

    def observe(self, servers: list[Node]) -> Observation:
        overviews = {it.name: self.overview(it) for it in servers}
        return Observation(self.doctor(), overviews, self.metrics(), self.events(), self.alerts())

    def doctor(self) -> list[Report]:
        done = self.bed.n1.host.attempt("skein", "doctor", "-o", "json", *self._flags())
        check('"findings"' in done.stdout, f"doctor failed: {done.stdout}{done.stderr}")
        report = json.loads(done.stdout)
        if "problems" in report:
            return [Report(it) for it in report["problems"]]
        return [Report(it, f"{it['node']} {it['message']}") for it in report["findings"] if it["outcome"] != "ok"]

    def overview(self, server: Node) -> list[Report]:
        response = request(f"https://{server.address('admin')}/ui/api/overview", tls=self.tls, seconds=30)
        check(response.status == 200, f"the overview of {server.name} returned {response.status}: {response.text}")
        return [Report(it, it["message"]) for it in response.json()["problems"]]

    def metrics(self) -> dict[str, list[Report]]:
        """Only of the nodes whose last scrape succeeded."""
        series = [it["metric"] for it in self.prometheus.query("skein_problem == 1 or up == 1")]
        scraped = [it["instance"] for it in series if "code" not in it]
        problems = [it for it in series if "code" in it]
        return {self.names[at]: [Report(it) for it in problems if it["instance"] == at] for at in scraped}

    def events(self) -> list[Report]:
        command = "skein", "events", "-o", "json", "--limit=1000", *self._flags()
        done = self.bed.n1.host.attempt(*command, "--kind=problem")
        if done.returncode == USAGE_EXIT_CODE:
            done = self.bed.n1.host.attempt(*command)
        check(done.returncode == 0, f"events failed: {done.stdout}{done.stderr}")
        return [Report(it, f"{it['subject']} {it['message']}") for it in json.loads(done.stdout)["events"]]

    def alerts(self) -> list[Report]:
        return [self._alert(it["labels"], it["annotations"]["summary"]) for it in self.prometheus.firing()]

    def _alert(self, labels: dict[str, str], summary: str) -> Report:
        node = self.names.get(labels.get("instance", ""), "")
        if labels["alertname"] == "SkeinNodeDown":
            labels = {"code": "node-down", "subject": node, **labels}
        return Report(labels, " ".join([node, summary, *labels.values()]))

    def _flags(self) -> list[str]:
        return [f"--endpoints={self.bed.n1.address('client')}", "--timeout=30s"]
