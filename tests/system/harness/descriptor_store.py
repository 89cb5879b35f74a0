"""A stand-in for systemd's descriptor store: see sd_notify(3) and sd_listen_fds(3)."""

import fcntl
import os
import socket
import sys
import threading
import time
from collections.abc import Mapping

from .hosts import Host, Process

# Above the range that a process receives its descriptors in.
FIRST_STORED = 200
# Renumbers the descriptors in its first argument from 3, and becomes the command.
LAUNCHER = """
import os, sys
for target, stored in enumerate(map(int, sys.argv[1].split()), 3):
    os.dup2(stored, target)
    os.close(stored)
os.execvpe(sys.argv[2], sys.argv[2:], {**os.environ, "LISTEN_PID": str(os.getpid())})
"""


class DescriptorStore:
    """Keeps the descriptors that one unit sends, and passes them to its next process. Works on any machine."""

    def __init__(self, host: Host, name: str) -> None:
        self.host, self.name = host, name
        self.stored: list[tuple[str, int]] = []
        self.ready = threading.Event()
        self._lock = threading.Lock()
        self._path = host.home / f"{name}.notify"
        self._path.unlink(missing_ok=True)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(self._path))
        threading.Thread(target=self._receive, daemon=True).start()

    def start(self, *command: object, env: Mapping[str, str] | None = None) -> Process:
        with self._lock:
            self.ready.clear()
            descriptors = [descriptor for _, descriptor in self.stored]
            environment = {
                **(env or {}),
                "NOTIFY_SOCKET": str(self._path),
                "FDSTORE": "16384",
                "LISTEN_FDS": str(len(descriptors)),
                "LISTEN_FDNAMES": ":".join(name for name, _ in self.stored),
            }
            launcher = [sys.executable, "-ISc", LAUNCHER, " ".join(map(str, descriptors))]
            return self.host.start(self.name, *launcher, *command, env=environment, pass_fds=descriptors)

    def clear(self, name: str | None = None) -> None:
        """Closes the descriptors with this name, or all of them, as `systemctl stop` and a reboot do."""
        with self._lock:
            for entry in [it for it in self.stored if name in (None, it[0])]:
                os.close(entry[1])
                self.stored.remove(entry)

    def _receive(self) -> None:
        while True:
            text, descriptors, _, _ = socket.recv_fds(self._socket, 4096, 253)
            fields = dict(line.split("=", 1) for line in text.decode().splitlines())
            with self._lock:
                for descriptor in descriptors:
                    self.stored.append((fields["FDNAME"], fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, FIRST_STORED)))
                    os.close(descriptor)
            if "FDSTOREREMOVE" in fields:
                # systemd closes asynchronously, which the node must tolerate.
                time.sleep(0.2)
                self.clear(fields["FDNAME"])
            if "READY" in fields:
                self.ready.set()
