#!/usr/bin/env bash
# tier: long
# area: store
# summary: The third-party crate etcd-client gets the responses that etcd would send
# needs: cargo protoc /usr/include/google/protobuf/descriptor.proto=apt:libprotobuf-dev
# takes: 2m
# timeout: 20m
exec cargo run --locked --manifest-path tests/system/etcd/etcd-client/Cargo.toml --target-dir target/etcd-client \
  -- "$SKEIN"
