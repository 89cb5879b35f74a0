#!/usr/bin/env bash
# tier: ci
# summary: Fault injection for one minute, and 50 crash points
# needs: cc ip unshare nsenter setpriv
set -euo pipefail
jepsen=$(dirname "$0")/with_jepsen.sh
"$jepsen" --time 1m --faults kill,pause,partition,power --seed "${JEPSEN_SEED:-1}"
"$jepsen" crash-points --points 50
