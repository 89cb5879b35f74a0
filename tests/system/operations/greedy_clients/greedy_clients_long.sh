#!/usr/bin/env bash
# tier: long
# area: store operations
# summary: 30 generated greedy clients starve no deploy, config change, login or request
# needs: root ip unshare nsenter prlimit
# takes: 10m
# timeout: 40m
exec "$(dirname "$0")/main.py" --seed 0 --count 30 "$@"
