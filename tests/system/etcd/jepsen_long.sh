#!/usr/bin/env bash
# tier: long
# area: store
# summary: Fault injection for two minutes, 200 crash points, and failing disks
# needs: cc ip unshare nsenter setpriv faketime
# takes: 6m
# timeout: 30m
set -euo pipefail
jepsen=$(dirname "$0")/with_jepsen.sh
# The time is up before the first change, as if the faults had refused every one.
"$jepsen" --time 1ms --faults none --workloads rollout,config
"$jepsen" --time 2m --seed "${JEPSEN_SEED:-1}"
"$jepsen" crash-points --points 200
"$jepsen" failing-disk --points 10
