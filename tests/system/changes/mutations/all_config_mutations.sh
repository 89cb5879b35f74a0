#!/usr/bin/env bash
# tier: long
# area: changes
# summary: The mutation test of the impact with every variant, wherever a field occurs
# needs: root ip unshare openssl python:yaml python:grpc socat=apt:socat wat2wasm=apt:wabt
# takes: 6m
# timeout: 30m
exec "$(dirname "$0")/config_mutations.py" --all "$@"
