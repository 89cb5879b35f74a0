name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The checks install Debian's packages, create namespaces as root, and keep their data in /dev/shm.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 4g
    steps:
      - uses: actions/checkout@v5
        with:
          # tests/compat builds the latest release from its commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # Git refuses a clone that belongs to another user.
      - run: chown -R root:root . "$HOME"
      # The tests of full disks run as an ordinary user, and mount a tmpfs in a user namespace.
      - run: echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
      - run: .ci/run
