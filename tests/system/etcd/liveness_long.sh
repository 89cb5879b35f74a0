#!/usr/bin/env bash
# tier: long
# area: store tls
# summary: A healed majority works after sequences on new seeds
# needs: cc ip unshare nsenter setpriv faketime
# takes: 6m
# timeout: 30m
# alone: several meshes run side by side
#
# A failure prints its sequence. jepsen/README.md has the command for a longer search.
set -euo pipefail
"$(dirname "$0")/with_jepsen.sh" liveness --seed "${JEPSEN_SEED:-$(date +%s)}" --sequences 12
