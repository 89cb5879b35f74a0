#!/usr/bin/env bash
# tier: long
# area: store
# summary: Fault injection finds each of the bugs that are planted in a special build
# needs: cargo cc ip unshare nsenter setpriv
# takes: 45m
# timeout: 150m
set -euo pipefail
# A directory of its own keeps the bugs out of every other binary.
cargo build --locked --release -p skein -p jepsen --features skein/planted-bugs --target-dir target/planted
SKEIN=$PWD/target/planted/release/skein "$(dirname "$0")/with_jepsen.sh" --time 10m --seed "${JEPSEN_SEED:-1}" \
  --planted "$@"
