#!/usr/bin/env python3
# tier: ci
# area: tls
# summary: `tls: auto` against a real ACME CA, with both challenges, an agent and a leader failure
# needs: ip unshare openssl pebble pebble-challtestsrv
# takes: 1m
"""Checks `tls: auto` against pebble, the test CA of Let's Encrypt."""

from acme_mesh import check_issuance, start_dns
from harness.acme import Pebble
from harness.sandbox import sandbox


def main() -> None:
    with sandbox(isolated=True) as box:
        start_dns(box)
        check_issuance(box, Pebble(box))


if __name__ == "__main__":
    main()
