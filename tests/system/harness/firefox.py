"""Headless Firefox. A check that uses it needs `firefox-esr geckodriver python:websockets`."""

import json
import shutil
from pathlib import Path
from typing import Any

from websockets.sync.client import connect

from .addresses import Ports
from .browser import Browser
from .checks import TIMEOUT_SECONDS, check, until
from .isolation import is_isolated
from .sandbox import Sandbox

# geckodriver's own profile already disables updates, telemetry and safe browsing.
PREFERENCES = {
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "network.dns.disablePrefetch": True,
    "network.prefetch-next": False,
    "network.trr.mode": 5,
    "network.proxy.type": 0,
    "ui.prefersReducedMotion": 1,
}
CENTRE = """
const target = document.querySelector(arguments[0]);
const element = target.querySelector(":scope > rect") ?? target;
element.scrollIntoView({ block: "nearest", inline: "nearest" });
const { x, y, width, height } = element.getBoundingClientRect();
return [x + width / 2, y + height / 2].map(Math.round);
"""


class Firefox(Browser):
    """Uses WebDriver BiDi where Chromium uses its own extensions, so it has no `devtools`."""

    def __init__(self, box: Sandbox, screenshots: Path | None) -> None:
        check(is_isolated(), "Firefox needs sandbox(isolated=True), so that it reaches no other machine")
        self.screenshots, ports = screenshots, Ports()
        flags = [f"--port={ports['driver']}", f"--websocket-port={ports['bidi']}", f"--profile-root={box.home}"]
        box.start("geckodriver", "geckodriver", *flags, env={"HOME": str(box.home), "TMPDIR": str(box.home)})
        self.url = f"http://127.0.0.1:{ports['driver']}"
        until("geckodriver runs", lambda: self.call("/status"))
        capabilities = {
            "moz:firefoxOptions": {"binary": shutil.which("firefox-esr"), "args": ["-headless"], "prefs": PREFERENCES},
            "webSocketUrl": True,
            "unhandledPromptBehavior": {"beforeUnload": "accept"},
        }
        session = self.call("/session", capabilities={"alwaysMatch": capabilities})
        self.url += f"/session/{session['sessionId']}"
        # Events wait in the queue until the next command reads them.
        self.socket = connect(session["capabilities"]["webSocketUrl"], max_queue=None, ping_interval=None)
        self.events: dict[str, list[Any]] = {"log.entryAdded": [], "network.beforeRequestSent": []}
        self.bidi("session.subscribe", events=list(self.events))
        self.resize(1440, 900)

    def bidi(self, method: str, **parameters: object) -> None:
        self.socket.send(json.dumps({"id": 1, "method": method, "params": parameters}))
        while (message := json.loads(self.socket.recv(TIMEOUT_SECONDS)))["type"] == "event":
            self.events[message["method"]].append(message["params"])
        assert message["type"] == "success", message

    def take_events(self, name: str) -> list[Any]:
        self.bidi("session.status")
        events, self.events[name] = self.events[name], []
        return events

    def resize(self, width: int, height: int) -> None:
        size = {"width": width, "height": height}
        self.bidi("browsingContext.setViewport", context=self.call("/window"), viewport=size)

    def click(self, selector: str) -> None:
        """Uses the pointer, because Firefox's bounds of a link within SVG are larger than its shape."""
        self.expect(selector)
        x, y = self.script(CENTRE, selector)
        presses = [{"type": kind, "button": 0} for kind in ("pointerDown", "pointerUp")]
        actions = [{"type": "pointerMove", "x": x, "y": y}, *presses]
        self.call("/actions", actions=[{"type": "pointer", "id": "mouse", "actions": actions}])

    def requested_urls(self) -> set[str]:
        return {event["request"]["url"] for event in self.take_events("network.beforeRequestSent")}

    def script_errors(self) -> list[Any]:
        return [entry for entry in self.take_events("log.entryAdded") if entry["level"] == "error"]
