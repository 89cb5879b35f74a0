"""A Django and Celery application that knows nothing of Skein."""

import os
import socket
from pathlib import Path

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"


def describe() -> dict[str, str]:
    """What this process runs with."""
    release = Path(__file__).parents[1].name
    return {"machine": socket.gethostname(), "release": release, "cache": os.environ["CACHE_MB"]}
