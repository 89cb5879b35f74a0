#!/usr/bin/env bash
# tier: long
# area: proxy
# summary: The same bytes through Envoy and Skein differ only as the manual lists
# needs: cargo envoy
# takes: 2m
# timeout: 40m
#
# Fails on every difference that tests/integration/envoy/README.md does not list. Cargo builds the binary that it tests.
set -euo pipefail
SKEIN_ENVOY=$(command -v envoy) tests/system/ignored-test \
  envoy::envoy_and_skein_treat_the_same_bytes_alike "$@"
