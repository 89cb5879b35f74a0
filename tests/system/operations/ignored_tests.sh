#!/usr/bin/env bash
# tier: long
# area: store tls
# summary: The Rust tests marked #[ignore] that no other check runs
# needs: cargo
# takes: 6m
# timeout: 60m
#
# A check runs a test if it has the test's full name outside a comment.
set -euo pipefail
ignored() { cargo test --workspace --locked --tests -- --ignored "$@"; }
names=$(ignored --list | sed -n 's/: test$//p')
others=()
for name in $names; do
  if grep -rqIE "^[^#]*\b$name\b" --exclude='*.md' --exclude-dir=target tests/system tests/compat; then
    others+=(--skip "$name")
  fi
done
ignored --exact --test-threads=1 "${others[@]}"
