#!/usr/bin/env bash
# tier: long
# area: store proxy
# summary: Every fuzz target, for ten seconds each
# needs: cargo c++=apt:g++
# takes: 25m
# timeout: 60m
exec fuzz/run --seconds 10 "$@"
