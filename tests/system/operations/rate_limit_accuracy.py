#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: A mesh-wide rate limit on three nodes, under eight loads
# needs: ip unshare
# takes: 90s
# alone: it must send 1,000 requests a second at an even pace
"""Measures a mesh-wide rate limit on three real nodes.

Each scenario is a new client that sends for 10 s, so it starts with a full bucket. Fails if a client over the limit
is not admitted within 10 % of it, or if a client below the limit is rejected.
"""

import argparse
import http.client
import json
import time
from collections.abc import Callable

from harness.checks import check
from harness.sandbox import sandbox

LIMIT = 100
SECONDS = 10
CONFIG = f"""
kind: VirtualHost
name: shop
listeners: [web]
domains: ["*"]
filters:
  - rate_limit: {{ requests: {LIMIT}, per: 1s, by: client_ip, scope: mesh }}
routes:
  - respond: {{ status: 200 }}
"""

# Chooses the node for a request, from its number and its time in seconds.
Split = Callable[[int, float], int]
SPLITS: dict[str, Split] = {
    "one node": lambda number, elapsed: 0,
    "80/15/5": lambda number, elapsed: {3: 1, 9: 1, 15: 1, 18: 2}.get(number % 20, 0),
    "even": lambda number, elapsed: number % 3,
    "moving every 2 s": lambda number, elapsed: int(elapsed / 2) % 3,
}


def send(addresses: list[str], client: str, rate: int, split: Split) -> tuple[int, int]:
    """Returns the numbers of requests sent and admitted."""
    connections = [http.client.HTTPConnection(it, timeout=10, source_address=(client, 0)) for it in addresses]
    start = time.monotonic()
    sent = admitted = 0
    while (elapsed := time.monotonic() - start) < SECONDS and sent < rate * SECONDS:
        time.sleep(max(0.0, sent / rate - elapsed))
        connection = connections[split(sent, elapsed)]
        connection.request("GET", "/")
        response = connection.getresponse()
        response.read()
        check(response.status in (200, 429), f"unexpected status {response.status}")
        sent += 1
        admitted += response.status == 200
    for connection in connections:
        connection.close()
    return sent, admitted


def measure(addresses: list[str], rates: list[int]) -> bool:
    """Prints a table, and returns whether every scenario met its target."""
    print(f"limit: {LIMIT * SECONDS} requests in {SECONDS} s\n{'load':<18}{'sent':>8}{'admitted':>10}")
    scenarios = [(rate, name) for rate in rates for name in SPLITS]
    has_passed = True
    for number, (rate, name) in enumerate(scenarios, 1):
        sent, admitted = send(addresses, f"127.0.1.{number}", rate, SPLITS[name])
        needed = min(rate, 2 * LIMIT) * SECONDS * 0.9
        check(sent >= needed, f"only {sent} of {rate * SECONDS} requests could be sent; is the machine busy?")
        is_met = admitted == sent if rate < LIMIT else abs(admitted - LIMIT * SECONDS) <= LIMIT * SECONDS / 10
        print(f"{name:<18}{sent:>8}{admitted:>10}{'' if is_met else '  FAILED'}", flush=True)
        has_passed &= is_met
    return has_passed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rates", type=int, nargs="+", default=[80, 1000], help="requests per second to send")
    arguments = parser.parse_args()
    with sandbox(isolated=True) as box:
        demo = box.start("demo", "skein", "demo", "--dir", box.home / "demo")
        box.cleanup.callback(demo.stop)
        demo.wait_for("mesh is ready")
        manifest = json.loads((box.home / "demo/demo.json").read_text())
        box.skein("apply", "--endpoints", ",".join(manifest["endpoints"]), "--wait", "-f", "-", stdin=CONFIG)
        check(measure([node["web"] for node in manifest["nodes"]], arguments.rates), "a scenario missed its target")


if __name__ == "__main__":
    main()
