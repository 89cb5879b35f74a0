#!/usr/bin/env bash
# tier: long
# area: operations
# summary: The checks dashboard and dashboard-long, in Firefox
# needs: ip unshare firefox-esr geckodriver python:websockets envoy openssl pebble pebble-challtestsrv
# takes: 8m
# timeout: 30m
set -euo pipefail
"$(dirname "$0")/main.py" --firefox "$@"
"$(dirname "$0")/dashboard_long.py" --firefox "$@"
