#!/usr/bin/env bash
# tier: long
# area: changes
# summary: In a release build, a small change costs at most twice as much beside 3,000 resources of each shape as beside 100
# needs: root cargo cc ip unshare openssl valgrind=apt:valgrind
# takes: 20m
# timeout: 120m
#
# $SKEIN is unoptimised, so this builds what `cargo install` would, unless $SKEIN_RELEASE_BINARY names such a build.
set -euo pipefail
skein=${SKEIN_RELEASE_BINARY:-}
if [[ -z $skein ]]; then
  cargo build --locked --release -p skein --bin skein
  skein=${CARGO_TARGET_DIR:-target}/release/skein
fi
exec unshare --net sh -c 'ip link set lo up && exec "$@"' sh bench/shapes "$skein" --operations small-change,large-change "$@"
