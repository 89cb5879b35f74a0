"""A mount that does not respond, as a network mount whose server is gone. It needs root and an isolated sandbox."""

import contextlib
import ctypes
import os
from collections.abc import Iterator
from pathlib import Path

from .checks import check
from .isolation import is_isolated

MNT_DETACH = 2


@contextlib.contextmanager
def hung(*directories: Path) -> Iterator[None]:
    """Covers each directory with a FUSE file system that has no server.

    Every call that names a path below it blocks, and fails at the end. Files that are already open keep working.
    """
    check(is_isolated(), "mounts need sandbox(isolated=True)")
    # mount(8) would itself examine the directory.
    libc = ctypes.CDLL(None, use_errno=True)
    with contextlib.ExitStack() as mounts:
        for directory in directories:
            device = os.open("/dev/fuse", os.O_RDWR)
            mounts.callback(os.close, device)
            options = f"fd={device},rootmode=40000,user_id=0,group_id=0".encode()
            result = libc.mount(b"hung", bytes(directory), b"fuse", 0, options)
            check(result == 0, f"failed to mount {directory}: {os.strerror(ctypes.get_errno())}")
            mounts.callback(libc.umount2, bytes(directory), MNT_DETACH)
        yield
