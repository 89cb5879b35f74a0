# part-of: stored-mesh rolling-upgrade
"""The services of the shop: app.py api|web IP PORT"""

import sys
import urllib.request

from harness.upstreams import Handler, Upstream


class Api(Handler):
    """Responds with the name of the calling service."""

    def do_GET(self) -> None:
        self.respond(200, self.headers.get("x-skein-caller", "").rpartition("/")[2])


class Web(Handler):
    """Passes each request on to the API, through the proxy that `skein run` sets."""

    def do_GET(self) -> None:
        try:
            with urllib.request.urlopen(f"http://api.skein{self.path}") as response:
                self.respond(response.status, response.read().decode())
        except OSError as error:
            self.respond(getattr(error, "code", 502), repr(error))


if __name__ == "__main__":
    name, ip, port = sys.argv[1:]
    Upstream(name, ip, int(port), handler={"api": Api, "web": Web}[name]).thread.join()
