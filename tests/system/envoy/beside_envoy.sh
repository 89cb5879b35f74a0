#!/usr/bin/env bash
# tier: long
# summary: The same bytes through Envoy and Skein differ only as the manual lists
# needs: cargo envoy
# timeout: 40m
#
# Fails on every difference that docs/internals/envoy-cases.md does not list. Cargo builds the binary that it tests.
set -euo pipefail
# --workspace selects the same features as the full test run, so nothing is rebuilt.
SKEIN_ENVOY=$(command -v envoy) cargo test --workspace --locked --test integration -- \
  --ignored --exact envoy::envoy_and_skein_treat_the_same_bytes_alike "$@"
