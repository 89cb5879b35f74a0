"""The crashes: one on request, and one because nothing parses EXTRA_MB until the check creates /srv/cache-full."""

import contextlib
import os
import threading
import time
from collections.abc import Callable


def watch(name: str, crash: Callable[[], object]) -> None:
    def is_due() -> bool:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"/srv/crashes/{name}")
            return True
        return os.path.exists("/srv/cache-full") and not os.environ.get("EXTRA_MB", "0").isdigit()

    def evict() -> None:
        while not is_due():
            time.sleep(0.2)
        crash()

    threading.Thread(target=evict, daemon=True).start()
