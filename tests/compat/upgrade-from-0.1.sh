#!/usr/bin/env bash
# tier: long
# area: compat
# summary: A rolling upgrade from real 0.1 binaries through every release, and back
# needs: cargo git
# takes: 30m
# timeout: 75m
# Upgrades a mesh of real Skein 0.1 nodes through every release to this build, node by node under traffic, and
# downgrades it the same way. The mesh is set up manually, since 0.1 has no built-in CA.
set -euo pipefail
cd "$(dirname "$0")/../.."
SKEIN_RELEASES=$(tests/compat/release 0.1)
SKEIN_RELEASES+=:$(tests/compat/release 0.2)
SKEIN_RELEASES+=:$(tests/compat/release 0.3)
SKEIN_RELEASES+=:$(tests/compat/release 0.4)
SKEIN_RELEASES+=:$(tests/compat/release 0.5)
export SKEIN_RELEASES
tests/system/ignored-test \
  membership::upgrade::a_mesh_is_upgraded_through_every_release_and_downgraded_under_traffic
