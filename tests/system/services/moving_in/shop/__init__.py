"""A Django and Celery application that knows nothing of Skein."""

import os
import socket
from pathlib import Path

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"


def describe() -> dict[str, str]:
    """What this process runs with."""
    release = Path(__file__).parents[1].name
    sizes = {"cache": os.environ["CACHE_MB"], "extra": os.environ.get("EXTRA_MB", "0")}
    return {"machine": socket.gethostname(), "release": release, **sizes}
