"""A real Prometheus, set up as the manual says. A check that uses it needs `prometheus`."""

import json
import re
import urllib.parse
from pathlib import Path
from typing import Any

from .addresses import Ports
from .checks import check
from .client import request
from .hosts import Host
from .manual import code_blocks
from .paths import ROOT

MONITORING = ROOT / "config-examples/monitoring"
RULES = MONITORING / "alerts.yml"
LOAD_ALERTS = {"SkeinFrequentLeaderChanges", "SkeinSlowFsync", "SkeinStoreCallsFailing", "SkeinWorkersSaturated"}


def is_due_to_load(labels: dict[str, str]) -> bool:
    """Whether a busy test machine may deserve the alert with these labels."""
    return labels["alertname"] in LOAD_ALERTS or labels.get("code") == "slow-link"


class Prometheus:
    """Runs the sample config with the manual's TLS settings, which name the files of the host's login.

    `interval` replaces the scrape and evaluation intervals, and cuts every `for` to a second.
    """

    def __init__(self, host: Host, name: str, targets: list[str], *, interval: str = "", rules: Path = RULES) -> None:
        config, alerts = (MONITORING / "prometheus.yml").read_text(), rules.read_text()
        config, count = re.subn(r"targets: .*", f"targets: {json.dumps(targets)}", config)
        check(count == 1, "prometheus.yml must have one list of targets")
        manual = "".join(code_blocks("guide/monitoring.md", {"/var/lib/prometheus": host.home}))
        config += re.search(r"(?s) +scheme: https.*?key\.pem\n", manual)[0]
        if interval:
            config = re.sub(r"_interval: \w+", f"_interval: {interval}", config)
            alerts = re.sub(r"(?m)^( +for): \w+$", r"\1: 1s", alerts)
        (host.home / name).mkdir()
        host.write(f"{name}/prometheus.yml", config)
        host.write(f"{name}/alerts.yml", alerts)
        self.address = Ports().address("web")
        files = [f"--config.file={name}/prometheus.yml", f"--storage.tsdb.path={name}/tsdb"]
        host.start(name, "prometheus", *files, f"--web.listen-address={self.address}")

    def get(self, path: str, parameters: dict[str, str] | None = None) -> Any:
        status, body, _ = request(f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters or {})}")
        check(status == 200, f"{path} returned {status}: {body}")
        return json.loads(body)["data"]

    def query(self, expression: str) -> list[Any]:
        results: list[Any] = self.get("query", {"query": expression})["result"]
        return results

    def rules(self) -> list[Any]:
        return [rule for group in self.get("rules")["groups"] for rule in group["rules"]]

    def alerts(self) -> list[Any]:
        """Those that are pending or firing."""
        return [alert for rule in self.rules() for alert in rule["alerts"]]

    def firing(self) -> list[Any]:
        return [alert for alert in self.alerts() if alert["state"] == "firing"]
