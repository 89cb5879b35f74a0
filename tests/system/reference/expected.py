"""The faults that the deployment shows today. Every other finding fails the run."""

import re
from dataclasses import dataclass
from typing import NamedTuple


class Finding(NamedTuple):
    """Something that went wrong. `source` is a client, such as `page@m1`, or a tool, such as `doctor`."""

    step: str
    source: str
    symptom: str


@dataclass(frozen=True)
class Fault:
    """`step` and `source` are patterns for the whole field, and `symptom` for a part. `\\1` refers to `step`'s group.

    Unless it `depends_on_timing`, a fault must occur in every step that it names, so a fix forces its removal.
    """

    id: str
    description: str
    step: str
    source: str
    symptom: str
    depends_on_timing: bool = False

    def explains(self, finding: Finding) -> bool:
        is_there = re.fullmatch(f"(?:{self.step}):(?:{self.source})", f"{finding.step}:{finding.source}")
        return bool(is_there and re.search(self.symptom, finding.symptom))

    def is_due(self, step: str) -> bool:
        return not self.depends_on_timing and bool(re.fullmatch(self.step, step))


def explain(finding: Finding) -> Fault | None:
    return next((fault for fault in FAULTS if fault.explains(finding)), None)


STALLED = "timed out|status 503: .*the drain timeout expired"

FAULTS = [
    Fault(
        "O3",
        "A stopping node accepts calls to its own instances but cannot deliver them, which also prolongs its drain",
        step="restart-m2",
        source="(billing|page|partner|port-80|by-proxy|by-dns|denied)@m2",
        symptom=STALLED,
        depends_on_timing=True,
    ),
    Fault(
        "O4",
        "With a Listener on port 80, a restart resets queued calls to a Service's port 80, or gives them to the edge",
        step=r"restart-(m\d)",
        source=r"by-dns@\1",
        symptom="ConnectionResetError|status 404",
        depends_on_timing=True,
    ),
    Fault(
        "O12",
        "The names of Services do not resolve while the caller's node restarts",
        step=r"restart-(m\d)",
        source=r"(by-dns|redis)@\1",
        symptom="No address associated with hostname|Temporary failure in name resolution",
        depends_on_timing=True,
    ),
    Fault(
        "restart-stall",
        "A pooled TCP connection keeps a stopping node draining, and its new clients wait for all of that time",
        step="restart-(m1|m9)",
        source=r"(page|partner|port-80|by-proxy|by-dns|denied)@\1",
        symptom=STALLED,
    ),
    Fault(
        "restart-errors",
        "TCP calls to a Service's only instance fail instead of waiting while its node restarts",
        step="restart-m9",
        source="redis@m1",
        symptom="Connection reset by peer|Connection closed by server",
        depends_on_timing=True,
    ),
    Fault(
        "restart-errors",
        "Local HTTP calls to a Service's only instance get a 503 while its node restarts",
        step="restart-m2",
        source="billing@m2",
        symptom="status 503",
        depends_on_timing=True,
    ),
]
