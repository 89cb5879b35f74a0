"""Starting provider.mjs, and signing in at it."""

from pathlib import Path

from harness.browser import Browser
from harness.checks import until
from harness.client import request
from harness.paths import NODE_MODULES
from harness.sandbox import Sandbox


def start_provider(box: Sandbox, issuer: str, app: str, client_secret: str) -> None:
    (box.home / "node_modules").symlink_to(NODE_MODULES)
    script = box.write("provider.mjs", Path(__file__).with_name("provider.mjs").read_text())
    box.start("provider", "node", script, issuer, app, client_secret)
    until("the provider runs", lambda: request(f"{issuer}/state"))


def submit_login(browser: Browser, user: str) -> None:
    browser.expect("input[name=login]")
    browser.script("const [it] = document.forms; it.login.value = it.password.value = arguments[0]", user)
    browser.click("button")
    browser.expect("body", "Authorize")
    browser.click("button")
