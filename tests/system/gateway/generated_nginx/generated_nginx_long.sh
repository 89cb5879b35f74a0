#!/usr/bin/env bash
# tier: long
# area: imports
# summary: 2,000 nginx configs from new seeds behave as in nginx or are reported
# needs: root ip unshare openssl nginx=deb:nginx
# takes: 20m
# timeout: 60m
exec "$(dirname "$0")/main.py" --seed "$SRANDOM" --count 2000 "$@"
