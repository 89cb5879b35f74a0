#!/usr/bin/env python3
# tier: long
# area: operations
# summary: Manual and scheduled snapshots are saved to a mount that shows a file only once it is closed
# needs: root ip unshare rclone
# takes: 10s
"""Mounts a directory as rclone mounts a bucket by default: without a cache, so closing a file completes its upload."""

import os

from harness.checks import check_equal, confirm, passed, skip, until
from harness.nodes import LoopbackNode
from harness.sandbox import Sandbox, sandbox


def run(box: Sandbox) -> None:
    bucket, mount = box.home / "bucket", box.home / "mount"
    bucket.mkdir()
    mount.mkdir()
    rclone = box.start("rclone", "rclone", "mount", bucket, mount)
    until("the bucket is mounted", mount.is_mount)
    node = LoopbackNode(box, "n1", "127.0.0.1", "--workers=1", f"--snapshot-dir={mount / 'scheduled'}")
    try:
        node.start("init").wait_until_ready()
        node.skein("snapshot", "key", "create", "recovery.key")
        passphrase = box.write("passphrase", "correct horse battery\n")
        for flags in ([], ["--force"], ["--force", f"--passphrase-file={passphrase}"]):
            node.skein("snapshot", "save", mount / "a.skein", *flags)
            box.skein("snapshot", "status", bucket / "a.skein", "--recovery-key-file=recovery.key")
            check_equal("the bucket's files", {it.name for it in bucket.iterdir()} - {"scheduled"}, {"a.skein"})
        passed("a saved snapshot restores, and nothing else is left")

        def is_scheduled_one_restorable() -> bool:
            newest = sorted(bucket.glob("scheduled/[!.]*.skein"))[-1:]
            return any(box.skein("snapshot", "status", it, "--recovery-key-file=recovery.key") for it in newest)

        until("a scheduled snapshot restores", is_scheduled_one_restorable)
        confirm("failed to save" not in node.process.log(), "no scheduled snapshot fails")
    finally:
        node.kill()
        rclone.stop()


def main() -> None:
    if not os.path.exists("/dev/fuse"):
        skip("/dev/fuse does not exist")
    with sandbox(isolated=True) as box:
        run(box)


if __name__ == "__main__":
    main()
