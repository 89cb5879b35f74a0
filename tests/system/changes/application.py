# part-of: change-catalogue
"""What `skein run` starts. README.md describes its settings."""

import json
import os
import signal
import socket
import sys
import time
from pathlib import Path

from harness.upstreams import Handler, Upstream


class Application(Handler):
    def do_GET(self) -> None:
        self.read_body()
        settings = self.server.state
        if self.path == "/health":
            return self.respond(200)
        if settings.get("PASSWORD", "current") not in ("current", "next"):
            return self.respond(500, "the database refuses the password")
        try:
            socket.create_connection(settings["DATABASE"].split(":")).close()
        except (OSError, ValueError):
            return self.respond(500, "the database is unreachable")
        time.sleep(float(settings.get("DELAY", 0)))
        self.respond(200, settings.get("GREETING", "ok"))

    do_POST = do_GET


def read_settings() -> dict[str, str]:
    file = Path(os.environ.get("SKEIN_SETTINGS_DIR", ""), "app.json")
    settings = dict(os.environ) | (json.loads(file.read_text()) if file.exists() else {})
    if "DATABASE" not in settings or int(settings.get("WORKERS", 1)) < 1:
        sys.exit("the settings are invalid")
    return settings


if __name__ == "__main__":
    server = Upstream(port=int(sys.argv[1]), handler=Application, state=read_settings())
    signal.signal(signal.SIGHUP, lambda *_: setattr(server, "state", read_settings()))
    time.sleep(float(server.state.get("CRASH_AFTER", 86400)))
    sys.exit("out of memory")
