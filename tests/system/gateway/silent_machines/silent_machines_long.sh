#!/usr/bin/env bash
# tier: long
# area: proxy
# summary: 100 generated failures of machines, networks and applications cost clients no more than the targets allow
# needs: root ip nft unshare nsenter nginx=deb:nginx python:h2=pip:h2==4.*
# takes: 12m
# timeout: 30m
exec "$(dirname "$0")/main.py" --seed 1 --count 100 "$@"
