"""The late crash: nothing parses CACHE_MB until the check creates /srv/cache-full."""

import os
import threading
import time
from collections.abc import Callable


def watch(crash: Callable[[], object]) -> None:
    def evict() -> None:
        while not os.path.exists("/srv/cache-full"):
            time.sleep(0.2)
        if not os.environ["CACHE_MB"].isdigit():
            crash()

    threading.Thread(target=evict, daemon=True).start()
