"""The programs that run throughout: a writer, a lock holder and a watch with one endpoint."""

import itertools
import time
from typing import NamedTuple

from harness.checks import Failure, Fatal, until
from harness.sandbox import Sandbox
from harness.traffic import Traffic
from testbed import Server

PREFIX = "orders/"
PAUSE_SECONDS = 0.2
# Outlasts elections on a busy machine, so that only an outage costs the lock.
LOCK_TTL = "30s"


class Write(NamedTuple):
    """An acknowledged write. The times are from `time.time`."""

    key: str
    sent: float
    acknowledged: float


class Clients:
    def __init__(self, box: Sandbox, watched: Server) -> None:
        self.box, self.watched, self._numbers = box, watched, itertools.count()
        job = "sh", "-c", "echo held; exec sleep infinity"
        self.lock = box.start("lock", "skein", "lock", "job", f"--ttl={LOCK_TTL}", "--", *job)
        self.lock.wait_for("held")
        # A login's certificate would end with the CA rotation that follows a removal.
        password = box.write("shop.password", "obey-the-tools")
        box.skein("user", "add", "shop", f"--new-password-file={password}", "--timeout=30s")
        box.skein("role", "add", "shop")
        box.skein("role", "grant-permission", "shop", "read", PREFIX, "--prefix")
        box.skein("user", "grant-role", "shop", "shop")
        flags = [f"--endpoints=https://{watched.node.address('client')}", f"--user=shop:{password.read_text()}"]
        flags += [f"--cacert={box.write('ca.pem', box.skein('ca', 'export'))}", "--dial-timeout=60s"]
        revision = box.json("put", "start", "")["revision"]
        self.watch = box.start("watch", "etcdctl", *flags, "watch", PREFIX, "--prefix", f"--rev={revision}")
        self.writer = Traffic("writes", self._write, PAUSE_SECONDS)
        self.watch.wait_for(PREFIX)

    def writes(self) -> list[Write]:
        return [it.result for it in self.writer.successes()]

    def events(self) -> list[str]:
        return [line for line in self.watch.output().splitlines() if line.startswith(PREFIX)]

    def wait_for_write(self, circumstance: str) -> None:
        """Waits for a write that is sent from now on."""
        now = time.time()
        try:
            until("a write succeeds", lambda: any(it.sent > now for it in self.writes()), 60)
        except Failure:
            raise Fatal(f"no write succeeds {circumstance}: {self.writer.errors()[-1:]}") from None

    def _write(self) -> Write:
        key, sent = f"{PREFIX}{next(self._numbers):06}", time.time()
        self.box.skein("put", key, "value")
        return Write(key, sent, time.time())
