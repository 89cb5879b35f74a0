"""Four services in three languages, which all bind *:9080 and call each other by bare name."""

import json
from collections.abc import Collection
from pathlib import Path

from harness.checks import check_equal
from harness.client import request
from harness.hosts import Host, Process
from harness.nodes import Node

HERE = Path(__file__).parent
PORT = 9080
JAVA = ("java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData", HERE / "apps/Reviews.java")
NODE = ("node", HERE / "apps/fixed.js")


def deploy(server: Node, first: Host, second: Host, without: Collection[str] = ()) -> list[Process]:
    """Imports the config, and starts the instances of all services except those in `without`."""
    server.apply(server.host.skein("import", "istio", HERE / "istio.yaml"), "--wait")
    instances = [
        (first, "productpage", "v1", ("python3", HERE / "apps/productpage.py")),
        (first, "ratings", "v1", (*NODE, json.dumps({"stars": 4}))),
        (second, "details", "v1", (*NODE, json.dumps({"pages": 200}))),
        (second, "reviews", "v1", (*JAVA, "v1")),
        (second, "reviews", "v2", (*JAVA, "v2")),
    ]
    run = ("skein", "run", "--isolate", f"--port={PORT}")
    return [
        host.start(f"{name}-{version}", *run, name, f"--label=version={version}", "--", *command)
        for host, name, version, command in instances
        if name not in without
    ]


def page(node: Node, user: str) -> dict:
    """The product page, through the node's edge. Only `ada` is routed to the reviews that have ratings."""
    response = request(f"http://{node.ip}:8080/productpage", headers={"end-user": user})
    check_equal(f"the page's status ({response.text[:200]})", response.status, 200)
    return response.json()
