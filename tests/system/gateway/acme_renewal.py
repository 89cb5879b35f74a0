#!/usr/bin/env python3
# tier: long
# area: tls
# summary: renewal information and profiles against a recent pebble, with a leader failure
# needs: ip unshare openssl pebble-challtestsrv
# takes: 1m
"""Checks RFC 9773 and `acme.profile`.

Debian's pebble has neither, so $SKEIN_RECENT_PEBBLE must name a pebble program that has both.
"""

import json
import os
import ssl
import time

from acme_mesh import Deployment, start_dns
from harness.acme import Pebble
from harness.checks import check_equal, confirm, eventually, skip
from harness.client import request
from harness.meshes import Mesh, loopback_nodes
from harness.sandbox import Sandbox, sandbox

EARLY, MALFORMED, SHORT = "early.example.com", "malformed.example.com", "short.example.com"
PAST = json.dumps({"suggestedWindow": {"start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z"}})


def served(site: Deployment, host: str) -> str:
    return site.certificate(site.mesh.agents[0], host)


def check_renewal_information(box: Sandbox, site: Deployment) -> None:
    site.add_hosts(dict.fromkeys([EARLY, MALFORMED], site.mesh.agents[0].ip), "http-01")
    site.wait_served("first certificates")
    first, trust = served(site, EARLY), ssl.create_default_context(cafile=box.home / "pebble.pem")
    for host, response in [(EARLY, PAST), (MALFORMED, "{")]:
        body = json.dumps({"Certificate": served(site, host), "ARIResponse": response})
        url = "https://127.0.0.1:15000/set-renewal-info/"
        status = request(url, "POST", body, headers={"user-agent": "check"}, tls=trust).status
        check_equal("pebble's status", status, 200)
    # Pebble asks for hours between two polls, but a new leader polls at once.
    site.mesh.leader().kill()
    eventually("the next leader renews early", lambda: served(site, EARLY) != first)
    eventually("it reports the malformed window", lambda: "window is malformed" in site.mesh.leader().process.log())
    replacements = (site.ca.process.output() + site.ca.process.log()).count("is a replacement of")
    check_equal("the orders, and those with `replaces`", (site.ca.count_orders(), replacements), (3, 1))


def check_profile(site: Deployment) -> None:
    site.ca.settings["profile"] = "unknown"
    site.add_hosts({SHORT: site.mesh.agents[0].ip}, "http-01")
    eventually("the error lists the profiles", lambda: "[default, shortlived]" in site.last_error(SHORT))
    site.ca.settings["profile"] = "shortlived"
    site.add_hosts({}, "http-01")
    eventually("the profile is ordered", lambda: served(site, SHORT))
    # The CA forgets the account and all certificates, and so refuses `replaces`.
    site.ca.process.kill()
    site.ca.start()
    site.add_hosts({"new-account.example.com": site.mesh.agents[0].ip}, "http-01")
    site.wait_served("account lost")
    for host in site.hosts:
        [renewed] = site.mesh.server().json("cert", "renew", host)["certificates"]
        confirm(renewed["expires_unix_seconds"] < time.time() + 7 * 86400, f"{host} is short-lived")


def main() -> None:
    program = os.environ.get("SKEIN_RECENT_PEBBLE", "")
    if not program:
        skip("set SKEIN_RECENT_PEBBLE to a pebble with renewal information and profiles")
    with sandbox(isolated=True) as box:
        start_dns(box)
        *servers, agent = loopback_nodes(box, 4)
        site = Deployment(Pebble(box, program=program), Mesh(servers, [agent]).init())
        check_renewal_information(box, site)
        check_profile(site)


if __name__ == "__main__":
    main()
