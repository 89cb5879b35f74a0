#!/usr/bin/env bash
# tier: long
# area: store
# summary: Fault injection finds each of the bugs that are planted in a special build
# needs: cargo cc ip unshare nsenter setpriv
# takes: 20m
# timeout: 150m
set -euo pipefail
# A directory of its own keeps the bugs out of every other binary. The shared build directory reuses the dependencies.
CARGO_INCREMENTAL=0 CARGO_BUILD_BUILD_DIR=$PWD/target cargo build --locked --workspace --bin skein --bin jepsen \
  --features skein/planted-bugs --target-dir target/planted
SKEIN=$PWD/target/planted/debug/skein "$(dirname "$0")/with_jepsen.sh" --time 10m --seed "${JEPSEN_SEED:-1}" \
  --planted "$@"
