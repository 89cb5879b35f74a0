#!/usr/bin/env bash
# tier: long
# area: store
# summary: The store's simulation finds each planted bug, and passes 500 new seeds
# needs: cc
# takes: 8m
# timeout: 60m
# alone: it uses every core
set -euo pipefail
jepsen=${CARGO_TARGET_DIR:-target}/debug/jepsen
for bug in ack-before-sync stale-follower stale-leader lost-event short-lease reused-log-ids forgotten-renewal \
  lost-receipt; do
  "$jepsen" simulate --seeds 2000 --planted $bug
done
"$jepsen" simulate --seed "${JEPSEN_SEED:-$(date +%s)}" --seeds 500
