#!/usr/bin/env bash
# tier: long
# area: operations
# summary: 60 generated first set-ups with one or two mistakes each end in one mesh
# needs: root ip unshare nsenter script
# takes: 6m
# timeout: 30m
exec "$(dirname "$0")/main.py" --seed 1 --count 60 "$@"
