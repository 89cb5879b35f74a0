#!/usr/bin/env bash
# tier: long
# area: operations
# summary: The client-only build, and with it store-client, compiles and links for macOS
# needs: cargo rustup cargo-zigbuild=pip:cargo-zigbuild==0.24.*
# takes: 12m
# timeout: 60m
#
# Zig compiles the C libraries and links, without Apple's SDK. The result is not run.
set -euo pipefail
triple=aarch64-apple-darwin
rustup target add $triple
CARGO_INCREMENTAL=0 cargo zigbuild --locked -p skein --no-default-features --target $triple --target-dir target/macos
# The magic number of 64-bit Mach-O, and the CPU type.
[[ $(od -An -tx4 -N8 target/macos/$triple/debug/skein) == ' feedfacf 0100000c' ]]
