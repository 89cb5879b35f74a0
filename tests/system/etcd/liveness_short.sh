#!/usr/bin/env bash
# tier: ci
# area: store tls
# summary: A healed majority works after sequences that once broke it
# needs: cc ip unshare nsenter setpriv
# takes: 2m
# alone: servers that get no CPU cannot keep a quorum
#
# 79 promotes a server behind large values, and needs one that missed a replacement. 99 has a failing and a hung disk.
set -euo pipefail
jepsen=$(dirname "$0")/with_jepsen.sh
"$jepsen" liveness --seed 79,99 --jobs 2
"$jepsen" liveness small-packets:others
