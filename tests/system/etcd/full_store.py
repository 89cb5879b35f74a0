#!/usr/bin/env python3
# tier: long
# area: store
# summary: With the default quota filled, a member crashes and catches up within the memory that sizing.md advises
# needs: ip unshare python:grpc
# takes: 4m
# timeout: 30m
# alone: it needs 16 GiB of memory and 40 GiB of disk space
"""The worst case: every value changes while the member is down, so its old store shares nothing with the snapshot."""

import os
import re
from pathlib import Path

import grpc
from harness.checks import TIMEOUT_SECONDS, check, check_equal, confirm, until
from harness.meshes import Mesh, loopback_nodes
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox

QUOTA = 2 << 30
ADVISED_MEMORY = 2.5 * QUOTA
VALUE_BYTES, KEYS_PER_BATCH = 16_000, 64
RECOVERY_SECONDS = 600


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number: int, value: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(value)) + value


def write(channel: grpc.Channel, batch: int) -> bool:
    """Puts a new value under each key of `batch`, unless the store is full."""
    value = field(2, os.urandom(VALUE_BYTES))
    puts = (field(1, f"/app/{batch}/{it}".encode()) + value for it in range(KEYS_PER_BATCH))
    try:
        channel.unary_unary("/etcdserverpb.KV/Txn")(b"".join(field(2, field(2, it)) for it in puts), TIMEOUT_SECONDS)
    except grpc.RpcError as error:
        check("space exceeded" in error.details(), error.details())
        return False
    return True


def wait_for_keys(node: Node, count: int) -> None:
    read = ("get", "/app/", "--prefix", "--limit=1")
    found = until(f"{node.name} has caught up", lambda: node.json(*read), RECOVERY_SECONDS)
    check_equal("the keys", found["count"], count)


def peak(node: Node) -> int:
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) << 10


def main(box: Sandbox) -> None:
    mesh = Mesh(loopback_nodes(box, 3, "--election-timeout=10s")).bootstrap()
    leader = mesh.leader()
    member = next(it for it in mesh.servers if it is not leader)
    channel, batches = grpc.insecure_channel(leader.address("client")), 0
    while write(channel, batches):
        batches += 1
    keys = batches * KEYS_PER_BATCH
    confirm(keys * VALUE_BYTES > 0.95 * QUOTA, f"{keys} keys fill the quota")

    member.kill()
    wait_for_keys(member.start(), keys)
    peaks = {"a restart after a crash": peak(member)}

    member.kill()
    # The leader keeps the log after its second newest snapshot, and one may be in progress already.
    written, snapshots = 0, leader.process.log().count("wrote a snapshot")
    while written < batches or leader.process.log().count("wrote a snapshot") < snapshots + 3:
        until("the store accepts a write", lambda batch=written % batches: write(channel, batch))
        written += 1
    wait_for_keys(member.start(), keys)
    member.process.wait_for("installed a snapshot")
    peaks |= {"catching up": peak(member), "the leader": peak(leader)}
    figures = ", ".join(f"{name} {it / QUOTA:.2f}" for name, it in peaks.items())
    confirm(max(peaks.values()) <= ADVISED_MEMORY, f"the peaks fit the advice; in quotas: {figures}")


if __name__ == "__main__":
    with sandbox(isolated=True) as box:
        main(box)
