#!/usr/bin/env bash
# tier: long
# area: proxy
# summary: 100 generated outages and 100 deploys, restarts, moves and removals cost no more than the targets allow
# needs: root ip nft unshare nsenter nginx=deb:nginx python:h2=pip:h2==4.*
# takes: 17m
# timeout: 40m
exec "$(dirname "$0")/main.py" --seed 1 --count 200 "$@"
