#!/usr/bin/env python3
# tier: long
# area: operations
# summary: Incidents of every kind show in doctor, the overview, the events and the metric, alert once, and clear
# needs: root ip unshare nsenter nft cc curl openssl faketime prometheus dnsmasq=apt:dnsmasq-base python:grpc
# takes: 8m
# timeout: 40m
"""Causes incidents in a mesh of three servers and an agent, and checks that the operator is told of each.

Two Prometheus servers scrape the mesh. One has short intervals and `for` times, and must raise one alert for each
incident. The other runs the sample files as they are. The drill continues after a miss, and fails at its end.
"""

import argparse
import json
import math
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import incidents
from clients import start_traffic
from harness.checks import check, check_equal, until
from harness.prometheus import RULES, Prometheus, is_due_to_load
from harness.sandbox import sandbox
from held_connection import scrape_steadily
from judge import Judge, describe_alert
from places import Places
from testbed import Testbed

SLOW_ALERT, SLOW_ALERT_SECONDS = "SkeinConfigRejected", 5 * 60
# At 15 s, these span more than the lifetime of a connection to the admin port.
SCRAPES_MIN = 10


def since(start: float) -> str:
    """A range of PromQL that begins at this time of `time.monotonic`."""
    return f"[{math.ceil(time.monotonic() - start)}s]"


class Drill:
    def __init__(self, bed: Testbed, rules: Path, patience: float) -> None:
        targets = [node.address("admin") for node in bed.mesh.nodes]
        self.bed = bed
        self.fast = Prometheus(bed.box, "prometheus-fast", targets, interval="3s", rules=rules)
        self.shipped = Prometheus(bed.box, "prometheus-shipped", targets, rules=rules)
        self.judge = Judge(Places(bed, self.fast), patience)

    def run(self) -> None:
        self.check_applications()
        self.check_routine_work()
        start = time.monotonic()
        with self.judge.during(incidents.taken_port(self.bed)):
            self.check_machines(start)
            self.check_full_store()
            self.check_memory()
            self.check_quorum()
            self.check_slow_alert(start)
        with self.judge.expecting("no alert remains"):
            self.wait_until_quiet(self.fast, self.shipped)

    def run_only(self, part: str) -> None:
        if part == "applications":
            return self.check_applications()
        self.bed.create_recovery_key()
        if part == "machines":
            return self.check_machines(time.monotonic())
        {
            "routine": self.check_routine_work,
            "store": self.check_full_store,
            "memory": self.check_memory,
            "quorum": self.check_quorum,
        }[part]()

    def check_applications(self) -> None:
        bed, judge = self.bed, self.judge
        with judge.during(incidents.applications(bed)):
            with judge.expecting("doctor fails for a dead Cluster with a route, and only warns of an unused one"):
                done = bed.n1.host.attempt(
                    bed.n1.program, "doctor", "-o", "json", "--timeout=30s", *bed.n1.connection_flags()
                )
                check_equal("the exit code", done.returncode, 1)
                findings = json.loads(done.stdout)["findings"]
                check_equal("the checks", {it["check"] for it in findings if it["outcome"] == "failure"}, {"traffic"})
                outcomes = {it["subject"]: it["outcome"] for it in findings}
                check_equal("the used Cluster", outcomes.get("Cluster/probed"), "failure")
                check_equal("the unused Cluster", outcomes.get("Cluster/team/billing"), "warning")
            with judge.expecting("every server can stop while applications fail"):
                for node in bed.mesh.servers:
                    bed.n1.skein("doctor", f"--can-stop={node.name}", "--timeout=30s")
        with judge.during(incidents.dead_service(bed)), judge.expecting("doctor exits with 1 for it, as in 0.4"):
            done = bed.n1.host.attempt(bed.n1.program, "doctor", "--timeout=30s", *bed.n1.connection_flags())
            check_equal("the exit code", done.returncode, 1)

    def check_routine_work(self) -> None:
        bed, judge = self.bed, self.judge
        with judge.expecting("a healthy mesh has no problem and no alert"):
            self.wait_until_quiet(self.fast)
            until("doctor finds nothing", lambda: bed.n1.skein("doctor", "--timeout=30s"), judge.patience)
        start = time.monotonic()
        with judge.expecting("a harmless roll-out raises no alert"):
            config = "{ kind: VirtualHost, name: search, domains: [search.test], routes: [{ to: shop }] }"
            bed.n1.skein("apply", "-f", "-", "--rollout", "--timeout=60s", stdin=config, seconds=300)
            check_equal("the alerts", self.fired(self.fast, start), [])
        with judge.expecting("a rolling restart raises no alert"):
            # A node that restarts is down for longer than the fast Prometheus waits.
            self.wait_until_quiet(self.shipped)
            start = time.monotonic()
            for node in bed.mesh.nodes:
                # The agent runs the only instance of a Service.
                if node in bed.mesh.servers:
                    bed.wait_until_can_stop(node)
                node.restart()
            bed.mesh.wait_until_synced()
            self.wait_until_quiet(self.fast, self.shipped)
            check_equal("the alerts", self.fired(self.shipped, start), [])

    def check_machines(self, start: float) -> None:
        """No node has stopped since `start`, so every scrape must have succeeded."""
        with ThreadPoolExecutor() as pool:
            held = pool.submit(scrape_steadily, self.bed.n1, self.bed.monitor_tls())
            self.judge.run(incidents.machines(self.bed))
            with self.judge.expecting("the admin port ends an HTTP/2 connection without losing a scrape"):
                held.result()
        with self.judge.expecting("Prometheus loses no scrape of a running node"):
            until(
                "there are enough",
                lambda: self.shipped.query(f"min(count_over_time(up{since(start)})) >= {SCRAPES_MIN}"),
            )
            lost = self.shipped.query(f"count_over_time(up{since(start)}) - sum_over_time(up{since(start)}) > 0")
            check_equal("the lost scrapes", {it["metric"]["instance"]: it["value"][1] for it in lost}, {})

    def check_full_store(self) -> None:
        bed, judge = self.bed, self.judge
        offsets = {server: len(server.process.log()) for server in bed.mesh.servers}
        with judge.during(incidents.full_store(bed)):
            with judge.expecting("a full store takes an urgent change"):
                endpoints = [bed.backends[it].address for it in ("shop", "replica")]
                config = f"{{ kind: Cluster, name: shop, endpoints: {endpoints} }}"
                bed.n1.apply(config, "--all-now", "-m", "Add an endpoint")
            with judge.expecting("a full store is logged"):
                logs = "".join(server.process.log()[offset:] for server, offset in offsets.items())
                check(re.search("store-full|store is full|space exceeded|NOSPACE", logs), "no server's log has it")

    def check_memory(self) -> None:
        self.judge.run(incidents.little_memory(self.bed))

    def check_quorum(self) -> None:
        for batch in (incidents.hung_voter, incidents.lost_server, incidents.lost_quorum):
            self.judge.run(batch(self.bed))

    def check_slow_alert(self, start: float) -> None:
        with self.judge.expecting(f"{SLOW_ALERT} fires after its whole `for` time, which never restarts"):
            seconds = max(start + SLOW_ALERT_SECONDS - time.monotonic(), 0) + self.judge.patience
            until("it fires", lambda: any(SLOW_ALERT in it for it in self.fired(self.shipped, start)), seconds)
            # A server that crashes twice quarantines its config for a while, which has the same alert.
            labels = f'alertname="{SLOW_ALERT}", subject=~"Listener/.*|"'
            restarts = self.shipped.query(f"changes(ALERTS_FOR_STATE{{{labels}}}{since(start)})")
            check_equal("the restarts of each such alert", [it["value"][1] for it in restarts], ["0"])

    def wait_until_quiet(self, *servers: Prometheus) -> None:
        """Waits until every node is scraped, and no alert is even pending."""

        def is_quiet() -> bool:
            for server in servers:
                alerts = [it["labels"] for it in server.alerts() if not is_due_to_load(it["labels"])]
                check(not alerts, ", ".join(sorted(set(map(describe_alert, alerts)))))
            return all(len(it.query("up == 1")) == len(self.bed.mesh.nodes) for it in servers)

        until("no alert is pending", is_quiet, self.judge.patience)

    @staticmethod
    def fired(server: Prometheus, start: float) -> list[str]:
        alerts = [it["metric"] for it in server.query(f'ALERTS{{alertstate="firing"}}{since(start)}')]
        return sorted({describe_alert(it) for it in alerts if not is_due_to_load(it)})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rules", type=Path, default=RULES, help="the alert rules; default: those of the examples")
    parser.add_argument("--patience", type=float, default=150, help="seconds until a problem must show, or clear")
    parts = "applications", "routine", "machines", "store", "memory", "quorum"
    parser.add_argument("--only", choices=parts, help="one part")
    options = parser.parse_args()
    with sandbox(isolated=True) as box:
        bed = Testbed(box)
        bed.start()
        drill = Drill(bed, options.rules, options.patience)
        for traffic in start_traffic(bed):
            box.cleanup.callback(traffic.stop)
        if options.only:
            drill.run_only(options.only)
        else:
            drill.run()
        misses = drill.judge.misses
        print(f"{drill.judge.incident_count} incidents, {len(misses)} misses", flush=True)
        check(not misses, f"missed: {'; '.join(misses)}")


if __name__ == "__main__":
    main()
