#!/usr/bin/env bash
# tier: long
# area: operations
# summary: 200 simulated agents keep their connections through a stall, and return after a restart of all servers
# needs: root cargo ip unshare
# takes: 1m
# timeout: 30m
# alone: a busy machine causes elections
set -euo pipefail
cargo build --locked --workspace --bin simulated-agents
export SKEIN_SIMULATED_AGENTS=${CARGO_TARGET_DIR:-target}/debug/simulated-agents
exec bench/agents "$SKEIN" --simulated --agents 200 --quick
