# part-of: service-mesh
"""An instance of a service, `echo.py serve IP`, and its caller, `echo.py call URL`."""

import http.client
import json
import os
import select
import sys
import urllib.parse

from harness.checks import TRANSIENT_ERRORS, check
from harness.upstreams import Handler, Upstream


class Echo(Handler):
    """Responds with its machine's name, and the request's path and headers."""

    # One write for the head and the body. If the machine died between two, the call could not be retried.
    wbufsize = -1

    def do_GET(self) -> None:
        headers = [f"{name.lower()}: {value}" for name, value in self.headers.items()]
        self.respond(200, json.dumps({"node": os.uname().nodename, "path": self.path, "headers": headers}))


def serve(ip: str) -> None:
    Upstream(ip=ip, port=8000, handler=Echo).thread.join()


def call_until_input_closes(url: str) -> None:
    """Prints the node that served each call, or its error. Every tenth call opens a new connection."""
    connection = http.client.HTTPConnection(urllib.parse.urlsplit(os.environ["http_proxy"]).netloc, timeout=30)
    calls = 0
    while not select.select([sys.stdin], [], [], 0.02)[0]:
        try:
            connection.request("GET", url)
            response = connection.getresponse()
            body = response.read()
            check(response.status == 200, f"{response.status} {body!r}")
            print(json.loads(body)["node"], flush=True)
        except TRANSIENT_ERRORS as error:
            print(f"error: {error!r}", flush=True)
            connection.close()
        calls += 1
        if calls % 10 == 0:
            connection.close()


if __name__ == "__main__":
    {"serve": serve, "call": call_until_input_closes}[sys.argv[1]](sys.argv[2])
