#!/usr/bin/env bash
# tier: ci
# area: store
# summary: Fault injection for one minute, and 50 crash points
# needs: cc ip unshare nsenter setpriv
# takes: 2m
set -euo pipefail
jepsen=$(dirname "$0")/with_jepsen.sh
# This run has no workload, and checks only the reported failure tolerance.
"$jepsen" --time 1m --faults port --workloads none --seed "${JEPSEN_SEED:-1}" &
trap wait EXIT
"$jepsen" --time 1m --faults kill,pause,partition,power --seed "${JEPSEN_SEED:-1}"
wait $!
"$jepsen" crash-points --points 50
