"""What the logins may reach, and what the audit log records."""

import json
import re
import ssl
import uuid

from clients import AGENT
from deployment import Deployment
from harness.checks import check, check_equal, confirm, eventually
from harness.client import request


def _monitor_tls(deployment: Deployment) -> ssl.SSLContext:
    files = deployment.monitor.run("sh", "-ec", 'eval "$(skein env)"; printenv ETCDCTL_CERT ETCDCTL_KEY')
    tls = ssl.create_default_context(cafile=deployment.laptop.home / "ca.pem")
    tls.load_cert_chain(*files.splitlines())
    return tls


def check_sample(deployment: Deployment) -> None:
    """The agent does not use `archive`, and the other Services are smaller than a sample."""

    def samples() -> bool:
        url = f"https://{deployment.nodes[AGENT].address('admin')}/metrics"
        return "\nskein_agent_sampled_services 1\n" in request(url, tls=_monitor_tls(deployment)).text

    eventually("the agent holds a sample of one Service", samples)


def check_monitor(deployment: Deployment) -> None:
    """Scrapes as Prometheus does, with the files that `skein env` renews."""

    def scrapes() -> bool:
        tls = _monitor_tls(deployment)
        for node in deployment.nodes.values():
            response = request(f"https://{node.address('admin')}/metrics", tls=tls)
            check("skein_config_refused" in response.text, f"{node.name} responds with {response.text[:200]}")
            is_divided = "\nskein_relay_cells 1\n" in response.text or "\nskein_agent_cell 1\n" in response.text
            check(is_divided, f"{node.name} does not report the agent's gossip cell")
        return True

    eventually("the monitor reads every node's metrics", scrapes)


def check_forward(deployment: Deployment) -> None:
    """Redis is isolated, runs on the agent, and has no policy that names either login."""
    laptop, command = deployment.laptop, ("skein", "forward", "cache", "0:6379")
    forward = laptop.start("forward", *command)
    forward.wait_for("127.0.0.1:")
    port = re.search(r"127\.0\.0\.1:(\d+)", forward.output())[1]
    confirm(laptop.run("redis-cli", "-p", port, "ping") == "PONG\n", "the admin reaches Redis with `skein forward`")
    forward.stop()
    refused = deployment.monitor.attempt(*command)
    confirm(refused.returncode and "may not forward" in refused.stderr, "the monitor may not forward")


def check_audit_log(deployment: Deployment) -> None:
    key, value = f"/shop/settings/{uuid.uuid4()}", str(uuid.uuid4())
    deployment.operate("put", key, value)
    read = deployment.monitor.attempt("skein", "get", key, "--timeout=60s")
    confirm("permission denied" in read.stderr and value not in read.stdout, "the monitor cannot read a key")

    def log() -> str:
        """The complete lines of all servers."""
        texts = [(it.host.home / "audit.jsonl").read_text() for it in deployment.mesh.servers]
        return "".join(it[: it.rfind("\n") + 1] for it in texts)

    def has_entries() -> bool:
        entries = list(map(json.loads, log().splitlines()))
        found = {(it["who"].get("name") or it["who"].get("user"), it["action"], it["outcome"]) for it in entries}
        wanted = {("admin", "KV/Put", "ok"), ("shop", "KV/Put", "ok"), ("monitor", "KV/Range", "denied")}
        check_equal("the missing entries", wanted - found, set())
        return any(it.get("target") == {"key": key} and it["outcome"] == "ok" for it in entries)

    eventually("the audit log has the writes of the admin and the application, and that denial", has_entries)
    confirm(not any(it in log() for it in (value, deployment.password, "skein1_")), "it has no value or credential")
