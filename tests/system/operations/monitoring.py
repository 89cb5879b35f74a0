#!/usr/bin/env python3
# tier: long
# area: operations
# summary: Every dashboard query and alert of the examples, in a real Prometheus
# needs: ip unshare openssl prometheus promtool
"""Runs every query in config-examples/monitoring against a real Prometheus that scrapes a mesh as a monitor.

Fails if a query is invalid, if it names a metric, label or label value that the mesh does not export, or if a panel has
no data. The mesh has some deliberate problems, and then loses its agent and its three servers; exactly the
alerts for those must fire.
"""

import contextlib
import functools
import json
import random
import re
import ssl
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from harness.addresses import Ports
from harness.certificates import make_certificate
from harness.checks import Failure, Fatal, until
from harness.client import request
from harness.meshes import Mesh, loopback_nodes
from harness.paths import ROOT
from harness.prometheus import MONITORING, RULES, Prometheus, is_due_to_load
from harness.sandbox import Sandbox, sandbox
from harness.traffic import Traffic
from harness.upstreams import Handler, Upstream

CONFIG = """
kind: Defaults
access_log: {{ path: {folder}/missing/access.log }}
tracing: {{ otlp: "http://{upstream}", sample_percent: 100 }}
---
kind: Listener
name: edge
bind: ":{ports[edge]}"
protocol: http
---
kind: Listener
name: secure
bind: ":{ports[secure]}"
protocol: http
tls: {{ certificates: [{certificate}] }}
---
kind: VirtualHost
name: shop
domains: ["*"]
filters: [{{ cors: {{ origins: ["https://app.example.com"] }} }}]
routes:
  - {{ name: down, match: {{ path: /down }}, to: down }}
  - to: shop
---
kind: VirtualHost
name: guarded
listeners: [edge]
domains: [guarded.test]
routes:
  - name: guarded
    filters: [{{ ext_authz: {{ url: "http://{closed}" }} }}]
    to: shop
---
kind: Cluster
name: shop
endpoints: ["{upstream}"]
outlier: {{}}
---
kind: Cluster
name: down
endpoints: ["{closed}"]
probe: {{ tcp: true, every: 200ms }}
tls: {{ sni: localhost, trusted_ca: {folder}/localhost.pem, certificate: {certificate} }}
"""

# The alerts for the problems in CONFIG.
EXPECTED_ALERTS = {
    "SkeinAccessLogFileFailed",
    "SkeinCertificateExpiring",
    "SkeinFiltersFailing",
    "SkeinHigh5xxRatio",
    "SkeinNoHealthyEndpoints",
    "SkeinSpansDropped",
}

STRING = r'"(?:[^"\\]|\\.)*"'
GROUPING = re.compile(r"\b(?:by|without|on|ignoring|group_left|group_right)\s*\(([^)]*)\)")
# As in `label_replace`.
STRING_ARGUMENT = re.compile(rf",\s*{STRING}")
# A name that is not a function's, a duration's unit or a keyword, and its matchers.
SELECTOR = re.compile(
    rf"(?<![\w.])(?!(?:and|or|unless|offset|bool)\b)([a-zA-Z_]\w*)\b(?!\s*\()(\{{(?:{STRING}|[^}}\"])*\}})?"
)


class Application(Handler):
    """Serves the proxy's requests, and rejects its spans."""

    def do_GET(self) -> None:
        self.respond({"/missing": 404, "/broken": 500}.get(self.path, 200), "hello", {"connection": "close"})

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.respond(400)


def start_mesh(box: Sandbox) -> Mesh:
    """Three servers and an agent with CONFIG, and traffic to the servers' proxies and their store."""
    *servers, agent = loopback_nodes(box, 4)
    first, _, last = servers
    cert, key = make_certificate(box, "localhost", f"DNS:localhost,IP:{last.ip}", days=2)
    # Some metrics exist only with these flags.
    last.flags += ["--client-cert-file", cert, "--client-key-file", key, "--snapshot-dir", box.home / "snapshots"]
    mesh, ports = Mesh(servers, [agent]).init(), Ports(first.ip)
    first.skein("snapshot", "key", "create", "recovery.key")
    tls = ssl.create_default_context(cadata=first.skein("ca", "export"))
    tls.load_cert_chain(first.data_dir / "credentials/cert.pem", first.data_dir / "credentials/key.pem")
    config = CONFIG.format(
        folder=box.home,
        ports=ports,
        upstream=Upstream(ip=first.ip, handler=Application).address,
        closed=ports.address("closed"),
        certificate=f"{{ certificate_chain: {cert}, private_key: {key} }}",
    )
    box.skein("config", "validate", "-f", box.write("config.yaml", config))
    until("the config is applied", lambda: first.apply(config, "--wait"))

    def send() -> None:
        edge = f"http://{random.choice(servers).ip}:{ports['edge']}"
        for path in ("/", "/missing", "/broken", "/down"):
            request(edge + path, seconds=10)
        request(edge + "/", host="guarded.test", seconds=10)
        put = f"https://{first.address('client')}/v3/kv/put"
        request(put, "POST", '{"key": "YQ==", "value": "Yg=="}', tls=tls, seconds=10)

    Traffic("requests", send, 0.05)
    return mesh


def without_problem_values(matchers: str) -> str:
    """A series of `skein_problem` exists only during its problem, so the codes are looked up in the manual instead."""
    manual = (ROOT / "docs/operate/troubleshooting.md").read_text()
    codes = {code for value in re.findall(r'\bcode[=!~]+"([^"]*)"', matchers) for code in value.split("|")}
    if unknown := {code for code in codes if f"`{code}`" not in manual}:
        raise Failure(f"troubleshooting.md has no entry for the codes {sorted(unknown)}")
    return re.sub(rf"\b(code|subject|severity)[=!~]+{STRING}", r'\1=~".+"', matchers)


class StrictPrometheus(Prometheus):
    """Also checks that what a query names exists."""

    def series(self, selector: str) -> list[dict[str, str]]:
        found: list[dict[str, str]] = self.get("series", {"match[]": selector})
        if not found:
            raise Failure(f"no series matches {selector}")
        return found

    def checked_query(self, expression: str, shown_labels: list[str]) -> list[Any]:
        """Runs a query, and checks that everything that it and its legend or summary name exists."""
        results = self.query(expression)
        known = {"le"}
        for name, matchers in SELECTOR.findall(GROUPING.sub("", STRING_ARGUMENT.sub("", expression))):
            if name == "skein_problem":
                matchers = without_problem_values(matchers)
            labels = {label for series in self.series(name + matchers) for label in series}
            # A matcher such as `=~".*"` also matches where its label is missing.
            if unknown := set(re.findall(r"\w+", re.sub(STRING, "", matchers))) - labels:
                raise Failure(f"{name} has no label {unknown}")
            known |= labels
        if unknown := set(re.findall(r"\w+", " ".join(GROUPING.findall(expression)))) - known:
            raise Failure(f"no metric has the label {unknown}")
        in_results = {label for result in results for label in result["metric"]}
        if unknown := set(shown_labels) - (in_results if results else known):
            raise Failure(f"the results have no label {unknown}")
        return results

    def expect_alerts(self, expected: set[str], *, exactly: bool) -> None:
        firing = {alert["labels"]["alertname"] for alert in self.firing() if not is_due_to_load(alert["labels"])}
        if missing := expected - firing:
            raise Failure(f"these alerts do not fire: {sorted(missing)}")
        if exactly and (false_alarms := firing - expected):
            raise Failure(f"these alerts should not fire: {sorted(false_alarms)}")


@contextlib.contextmanager
def checking(what: str) -> Iterator[None]:
    try:
        yield
    except Failure as failure:
        raise Failure(f"{what}: {failure}") from None


def check_dashboard(prometheus: StrictPrometheus, file: Path) -> None:
    dashboard = json.loads(file.read_text())
    values = {"__rate_interval": "1m"}

    def expand(query: str) -> str:
        return re.sub(r"\$(\w+)", lambda variable: values[variable[1]], query)

    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "datasource":
            continue
        with checking(f"{file.name}, ${variable['name']}"):
            selector, label = variable["query"].removeprefix("label_values(").removesuffix(")").rsplit(", ", 1)
            options = {series[label] for series in prometheus.series(expand(selector)) if label in series}
            if not options:
                raise Failure("it has no values")
            values[variable["name"]] = "|".join(options)
    panels = [panel for panel in dashboard["panels"] if panel["type"] != "row"]
    targets = [(panel, target) for panel in panels for target in panel["targets"]]
    for panel, target in targets:
        with checking(f"{file.name}, {panel['title']}"):
            if panel["datasource"]["uid"] != "${datasource}":
                raise Failure("it does not use the data source variable")
            legend = re.findall(r"\{\{(\w+)\}\}", target.get("legendFormat", ""))
            if all(result["value"][1] == "NaN" for result in prometheus.checked_query(expand(target["expr"]), legend)):
                raise Failure("it has no data")
    print(f"{file.name}: {len(values) - 1} variables and {len(targets)} panel queries have data")


def check_rules(prometheus: StrictPrometheus) -> None:
    rules = prometheus.rules()
    for rule in rules:
        with checking(rule["name"]):
            if rule["health"] != "ok":
                raise Failure(rule.get("lastError", "it has not been evaluated"))
            prometheus.checked_query(rule["query"], re.findall(r"\$labels\.(\w+)", rule["annotations"]["summary"]))
            for alert in rule["alerts"]:
                if "<error" in alert["annotations"]["summary"]:
                    raise Failure(alert["annotations"]["summary"])
    print(f"alerts.yml: {len(rules)} rules are valid")


def check_the_checks(prometheus: StrictPrometheus) -> None:
    for mistake in (
        "sum(rate(up[1m])",
        "up or skein_no_such_metric",
        'up{no_such_label=~".*"}',
        'up{job="no such value"} == 0',
        "sum by (no_such_label) (up)",
        'skein_problem{code="no-such-code"}',
        'skein_problem{code="no-quorum", no_such_label=~".*"}',
    ):
        with contextlib.suppress(Failure):
            prometheus.checked_query(mistake, [])
            raise Fatal(f"this test does not notice the mistake in {mistake}")


def check_all_servers_down(box: Sandbox) -> None:
    """Runs `promtool test rules`, since no node can report that every server has stopped."""
    runs, stops = "1x10", "1x2 0x7"

    def case(ups: list[str], *, servers: int, fires: bool, job: str = "skein") -> dict[str, Any]:
        """The first `servers` targets have exported a metric of the store."""
        labels = [f'{{job="{job}", instance="n{n}"}}' for n in range(len(ups))]
        series = [{"series": f"up{it}", "values": up} for it, up in zip(labels, ups, strict=True)]
        series += [{"series": f"etcd_server_has_leader{it}", "values": "1x2 stale"} for it in labels[:servers]]
        alert = {"labels": f'{{job="{job}"}}', "value": 1}
        query = 'count by (job) (ALERTS{alertstate="firing", severity="critical"})'
        test = {"expr": query, "eval_time": "5m", "exp_samples": [alert] if fires else []}
        return {"interval": "1m", "input_series": series, "promql_expr_test": [test]}

    tests = [
        case([stops], servers=0, fires=True),
        case([stops] * 3, servers=3, fires=True),
        case([stops, stops, stops, runs], servers=3, fires=True),
        case([stops, stops, runs, stops], servers=3, fires=False),
        case(["1x3 0 1x5"], servers=1, fires=False),
        case([stops] * 3, servers=3, fires=False, job="etcd"),
    ]
    file = box.write("alerts-test.yml", json.dumps({"rule_files": [str(RULES)], "tests": tests}))
    box.run("promtool", "test", "rules", file)
    print("alerts.yml: one critical alert fires when no server is up")


def retry(step: Callable[[], None]) -> None:
    until("Prometheus has the expected data", lambda: step() is None)


def run(box: Sandbox) -> None:
    box.run("promtool", "check", "config", MONITORING / "prometheus.yml")
    check_all_servers_down(box)
    dashboards = sorted(MONITORING.glob("dashboard-*.json"))
    if not dashboards:
        raise Failure("there are no dashboards")
    mesh = start_mesh(box)
    box.skein("login", mesh.server().token("monitor"))
    box.skein("env")
    prometheus = StrictPrometheus(box, "prometheus", mesh.addresses("admin"), interval="1s")
    retry(lambda: prometheus.expect_alerts(EXPECTED_ALERTS, exactly=True))
    print("firing:", *sorted(EXPECTED_ALERTS))
    check_the_checks(prometheus)
    for file in dashboards:
        retry(functools.partial(check_dashboard, prometheus, file))
    retry(lambda: check_rules(prometheus))
    for node, alerts in (
        # Prometheus scrapes only the servers.
        (mesh.agents[0], {"SkeinPeerUnreachable"}),
        (mesh.nodes[2], {"SkeinNodeDown", "SkeinQuorumAtRisk"}),
        (mesh.nodes[1], {"SkeinNoLeader"}),
        (mesh.nodes[0], {"SkeinAllServersDown"}),
    ):
        node.kill()
        retry(functools.partial(prometheus.expect_alerts, alerts, exactly=False))
        print("firing after a node was killed:", *sorted(alerts))


def main() -> None:
    with sandbox(isolated=True) as box:
        run(box)


if __name__ == "__main__":
    main()
