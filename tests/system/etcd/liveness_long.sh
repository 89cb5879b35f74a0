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
jepsen=$(dirname "$0")/with_jepsen.sh
# Wrong clocks during a rotation, on the leader and on a login's first server, and an agent's server with a hung disk.
"$jepsen" liveness --seed 329,1095,1101,1128
"$jepsen" liveness --seed "${JEPSEN_SEED:-$(date +%s)}" --sequences 8
