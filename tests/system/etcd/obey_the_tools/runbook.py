"""The operator's script. It knows only the manual's gates, and passes each as soon as it opens."""

from collections.abc import Callable

from clients import Clients
from faults import Fault
from harness.checks import Failure, until
from judge import Judge
from scenario import Scenario
from testbed import Server, Testbed, report

# After this long at a shut gate, the operator has the fault repaired.
PATIENCE_SECONDS = 20
# A gate must open if no fault holds it. This is only a limit for a stuck run.
STUCK_SECONDS = 240


class Runbook:
    """Reports each stop to the judge, and gets nothing back."""

    def __init__(self, bed: Testbed, scenario: Scenario, fault: Fault, clients: Clients, judge: Judge) -> None:
        self.bed, self.scenario, self.fault, self.clients, self.judge = bed, scenario, fault, clients, judge
        self.is_repaired = False

    def run(self, order: list[Server]) -> None:
        for position, server in enumerate(order):
            self.fault.before_step(server)
            # A watch with one endpoint cannot outlive that machine.
            if self.scenario.procedure == "replace" and position != self.scenario.watched:
                self.replace(server)
            else:
                self.restart(server)

    def restart(self, server: Server) -> None:
        """docs/operate/upgrade.md, and "Before you stop a node" in troubleshooting.md."""
        self.gate(f"{server.name} can stop", lambda: self.bed.box.skein("doctor", "--can-stop", server.name))
        self.judge.note_stop(server)
        server.stop()
        if self.scenario.stays_down:
            self.clients.wait_for_write(f"without {server.name}")
        server.node.program = "skein"
        server.start()
        if "ready" in self.scenario.gates:
            self.gate(f"{server.name} is ready", server.has_signalled_readiness)
        if "synced" in self.scenario.gates:
            self.gate(f"{server.name} is SYNCED", lambda: self.bed.is_synced(server))

    def replace(self, old: Server) -> None:
        """docs/operate/machines.md."""
        new = self.bed.new_server()
        new.start("join", until("there is a token", self.bed.token))
        self.gate(f"{new.name} is a voter", lambda: self.bed.is_voter(new))
        self.bed.servers.append(new)
        self.gate(f"{old.name} is removed", lambda: self.bed.remove(old))
        self.bed.servers.remove(old)
        self.judge.note_stop(old)
        old.power_off()
        if self.scenario.stays_down:
            self.clients.wait_for_write(f"without {old.name}")

    def gate(self, goal: str, is_open: Callable[[], object]) -> None:
        if self.fault.may_shut_gates and not self.is_repaired:
            try:
                until(goal, is_open, PATIENCE_SECONDS)
                return report(goal)
            except Failure as error:
                report(" ".join(str(error).split()))
                self.repair()
                report("the fault is repaired")
        until(goal, is_open, STUCK_SECONDS)
        report(goal)

    def repair(self) -> None:
        if not self.is_repaired:
            self.is_repaired = True
            self.fault.repair()
