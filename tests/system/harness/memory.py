"""Machines that appear to have less memory."""

from pathlib import Path

from .hosts import Host


def with_memory(host: Host, memory_bytes: int) -> Path:
    """Returns a program that runs `skein` with this total in /proc/meminfo. Nothing enforces the limit."""
    meminfo = host.write("meminfo", f"MemTotal: {memory_bytes >> 10} kB\n")
    run = f'mount --bind {meminfo} /proc/meminfo && exec skein "$@"'
    program = host.write("small-skein", f"#!/bin/sh\nexec unshare --mount sh -c '{run}' sh \"$@\"\n")
    program.chmod(0o755)
    return program
