"""A headless browser."""

import base64
import json
import os
import shutil
from pathlib import Path
from typing import Any

from .addresses import Ports
from .checks import until
from .client import request
from .sandbox import Sandbox

# WebDriver's codes.
TAB, ENTER, ESCAPE, LEFT, RIGHT = "\ue004", "\ue007", "\ue00c", "\ue012", "\ue014"


class Browser:
    """Chromium, driven over the WebDriver protocol."""

    def __init__(self, box: Sandbox, screenshots: Path | None, quic: tuple[str, ...] = ("--disable-quic",)) -> None:
        self.screenshots = screenshots
        port = Ports()["driver"]
        box.start("chromedriver", "chromedriver", f"--port={port}", env={"TMPDIR": str(box.home)})
        self.url = f"http://127.0.0.1:{port}"
        until("chromedriver runs", lambda: self.call("/status"))
        flags = [
            "--headless", "--disable-gpu", *quic, "--no-first-run", "--disable-background-networking",
            "--disable-component-update", "--disable-sync", f"--user-data-dir={box.home / 'chromium'}",
            *(["--no-sandbox"] if os.geteuid() == 0 else []),
        ]
        capabilities = {
            "goog:chromeOptions": {"binary": shutil.which("chromium"), "args": flags},
            "goog:loggingPrefs": {"browser": "SEVERE", "performance": "INFO"},
        }
        self.url += "/session/" + self.call("/session", capabilities={"alwaysMatch": capabilities})["sessionId"]
        self.resize(1440, 900)
        # The page's animation takes much of a core without a GPU.
        self.devtools("Emulation.setEmulatedMedia", features=[{"name": "prefers-reduced-motion", "value": "reduce"}])

    def call(self, path: str, **body: object) -> Any:
        status, reply, _ = request(self.url + path, "POST" if body else "GET", json.dumps(body) if body else None)
        assert status == 200, f"{path} {body}: {reply[:500]}"
        return json.loads(reply)["value"]

    def devtools(self, command: str, **parameters: object) -> Any:
        return self.call("/goog/cdp/execute", cmd=command, params=parameters)

    def resize(self, width: int, height: int) -> None:
        size = {"width": width, "height": height}
        self.devtools("Emulation.setDeviceMetricsOverride", **size, deviceScaleFactor=1, mobile=False)

    def script(self, code: str, *arguments: object) -> Any:
        return self.call("/execute/sync", script=code, args=arguments)

    def open(self, url: str) -> None:
        self.call("/url", url=url)

    def texts(self, selector: str) -> list[str]:
        code = "return [...document.querySelectorAll(arguments[0])].map((element) => element.textContent)"
        return list(self.script(code, selector))

    def expect(self, selector: str, *parts: str) -> None:
        """Waits for an element that contains all of `parts`."""
        until(
            f"{selector} of {self.call('/url')} has {parts}",
            lambda: any(all(part in text for part in parts) for text in self.texts(selector)),
        )

    def click(self, selector: str) -> None:
        self.expect(selector)
        (element,) = self.call("/element", using="css selector", value=selector).values()
        self.call(f"/element/{element}/click", id=element)

    def press(self, keys: str) -> None:
        actions = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        self.call("/actions", actions=[{"type": "key", "id": "keyboard", "actions": actions}])

    def insert(self, text: str) -> None:
        """Pastes into the field that has the focus."""
        assert self.script("return document.execCommand('insertText', false, arguments[0])", text)

    def requested_urls(self) -> set[str]:
        """What pages have requested since the last call."""
        events = [json.loads(entry["message"])["message"] for entry in self.call("/se/log", type="performance")]
        sent = [event["params"] for event in events if event["method"] == "Network.requestWillBeSent"]
        return {one["request"]["url"] for one in sent if one["documentURL"].startswith("http")}

    def script_errors(self) -> list[Any]:
        return [entry for entry in self.call("/se/log", type="browser") if entry["source"] != "network"]

    def screenshot(self, name: str) -> None:
        if self.screenshots:
            (self.screenshots / f"{name}.png").write_bytes(base64.b64decode(self.call("/screenshot")))
