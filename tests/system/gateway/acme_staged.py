#!/usr/bin/env python3
# tier: long
# area: tls changes
# summary: a first certificate during a roll-out, for a host that points at a waiting node
# needs: ip unshare openssl pebble pebble-challtestsrv
"""Checks that no validation fails while the listeners for its challenge are only on the staged node."""

import time

from acme_mesh import Deployment, start_dns
from harness.acme import Pebble
from harness.checks import check_equal
from harness.meshes import Mesh, loopback_nodes
from harness.sandbox import sandbox

HOST = "staged.example.com"
POLICY = "{ kind: RolloutPolicy, stage_by_default: true, stages: [{ nodes: [n1] }], bake: 1h }"


def main() -> None:
    with sandbox(isolated=True) as box:
        start_dns(box)
        server, agent = loopback_nodes(box, 2)
        site = Deployment(Pebble(box), Mesh([server], [agent]).init())
        server.apply(POLICY)
        site.add_hosts({HOST: agent.ip}, "http-01", "tls-alpn-01")
        # Time for an order that must not happen.
        time.sleep(5)
        check_equal("the error during the stage", site.last_error(HOST), "")
        server.skein("rollout", "promote", "--all-now")
        site.wait_served("promoted")
        check_equal("the CA's orders", site.ca.count_orders(), 1)


if __name__ == "__main__":
    main()
