"""A Service with so many endpoints that the agent receives only a sample of them."""

from typing import TYPE_CHECKING

from clients import AGENT, SERVERS
from harness.checks import until

if TYPE_CHECKING:
    from deployment import Deployment

PREFIX = "/skein/endpoints/default/archive/"


def register(deployment: "Deployment") -> None:
    """Registers 1,100 endpoints with etcdctl."""
    flags = [f"--endpoints=https://{deployment.nodes[SERVERS[0]].address('client')}", "--cacert=ca.pem"]
    flags += [f"--user=archive:{deployment.password}", "--dial-timeout=30s", "--command-timeout=30s"]
    for first in range(1, 1101, 100):
        puts = "".join(f"put {PREFIX}{it} 192.0.2.1:{it}\n" for it in range(first, first + 100))
        deployment.laptop.run("etcdctl", *flags, "txn", stdin=f"\n{puts}\n\n")


def check_sample(deployment: "Deployment") -> None:
    agent = deployment.nodes[AGENT]
    until("the agent samples one Service", lambda: "\nskein_agent_sampled_services 1\n" in agent.admin("/metrics").text)
