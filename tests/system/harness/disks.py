"""Slow and hung disks, through the library that `jepsen` preloads. A check that uses them needs `cc`."""

import contextlib
import mmap
from collections.abc import Iterator

from .hosts import Host
from .nodes import Node
from .paths import ROOT

# The 64-bit words of `struct control` in trace.c, and the values of `enum condition`.
SYNC_MICROS, CONDITION = 1, 5
WORKING, HUNG = 0, 1


class Disk:
    """Controls the fsyncs of the nodes that it is attached to."""

    def __init__(self, host: Host, name: str) -> None:
        self._library, self._page = host.home / "trace.so", host.home / f"{name}.disk"
        if not self._library.exists():
            host.run("cc", "-O2", "-shared", "-fPIC", "-pthread", "-o", self._library, ROOT / "jepsen/src/disk/trace.c")
        with self._page.open("w+b") as file:
            file.truncate(mmap.PAGESIZE)
            self._control = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")

    def attach(self, node: Node) -> Node:
        """Takes effect at the node's next start. The trace goes to its standard input, which is /dev/null."""
        paths = {"LD_PRELOAD": self._library, "DISK_CONTROL": self._page, "DISK_ROOT": node.data_dir}
        node.environment |= {name: str(path) for name, path in paths.items()}
        return node

    def delay(self, seconds: float) -> None:
        """Adds this time to every fsync from now on."""
        self._control[SYNC_MICROS] = round(seconds * 1e6)

    @contextlib.contextmanager
    def hung(self) -> Iterator[None]:
        self._control[CONDITION] = HUNG
        try:
            yield
        finally:
            self._control[CONDITION] = WORKING
