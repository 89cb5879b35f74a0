#!/usr/bin/env bash
# tier: long
# area: proxy store
# summary: A release build stays within its budgets of instructions per request, put and get
# needs: root cargo cc ip unshare valgrind=apt:valgrind h2load=apt:nghttp2-client nginx=deb:nginx
# takes: 25m
# timeout: 120m
#
# $SKEIN is unoptimised, so this builds what `cargo install` would, unless $SKEIN_RELEASE_BINARY names such a build.
set -euo pipefail
skein=${SKEIN_RELEASE_BINARY:-}
if [[ -z $skein ]]; then
  cargo build --locked --release -p skein --bin skein
  skein=${CARGO_TARGET_DIR:-target}/release/skein
fi
exec unshare --net sh -c 'ip link set lo up && exec "$@"' sh bench/proxy-cost instructions "$skein" "$@"
