"""What the Python load programs share. clients.py describes their arguments and their output."""

import http.client
import json
import os
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from harness.checks import check
from harness.traffic import Traffic

TIMEOUT_SECONDS = float(os.environ["TIMEOUT_SECONDS"])

Send = Callable[[], object]


def address_of(place: str) -> str:
    return json.loads(Path("addresses.json").read_text())[place]


def fetch(
    connection: http.client.HTTPConnection, target: str, status: int, headers: Mapping[str, str] | None = None
) -> tuple[http.client.HTTPMessage, bytes]:
    """Sends a GET that must get `status`."""
    connection.request("GET", target, headers=headers or {})
    response = connection.getresponse()
    body = response.read()
    require(status // 100 <= response.status // 100, f"{target} was not refused: status {response.status}")
    check(response.status == status, f"status {response.status}: {body.decode(errors='replace').strip()}")
    return response.headers, body


def require(holds: object, problem: str) -> None:
    """Like `check`, for a wrong result, which no outage excuses."""
    check(holds, f"wrong result: {problem}")


def run(kinds: Mapping[str, Callable[[str], Send]]) -> None:
    """`kinds` has a function for each kind of client, which creates one for a place."""
    clients = [Traffic(it["name"], kinds[it["kind"]](it["place"]), it["pause"]) for it in json.loads(sys.argv[1])]
    while True:
        time.sleep(0.1)
        for client in clients:
            while client.outcomes:
                print(json.dumps([client.name, *client.outcomes.pop(0)]), flush=True)
