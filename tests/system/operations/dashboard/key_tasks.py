"""Everyday tasks on the Keys page, while another client writes, and as a user who may do little."""

import json
import urllib.parse

from appearance import assert_looks_right
from harness.browser import ENTER, Browser
from harness.checks import until
from harness.client import request
from harness.nodes import Node
from harness.sandbox import Sandbox
from store_pages import creation, follow, post, start_ui

# WebDriver accepts the browser's own question without showing it.
ASKS_BEFORE_LEAVING = "return !dispatchEvent(new Event('beforeunload', { cancelable: true }))"
VISIBLE_TEXT = "return document.querySelector('main').innerText"


class KeyTasks:
    """`node` has the built-in CA."""

    def __init__(self, box: Sandbox, node: Node, browser: Browser) -> None:
        self.box, self.node, self.browser = box, node, browser
        self.ui = start_ui(box, "tasks-ui", *node.connection_flags(), "--edit")

    def run(self) -> None:
        self.ask_again()
        self.cancel_after_another_write()
        self.create_with_the_keyboard()
        self.walk_away_from_a_deletion()
        self.keep_credentials_off_the_screen()
        self.download_a_large_value()
        self.search_in_values()
        self.offer_only_what_is_permitted()
        assert not (errors := self.browser.script_errors()), errors

    def skein(self, *arguments: str, stdin: str = "") -> None:
        self.node.skein(*arguments, "--timeout=60s", stdin=stdin)

    def open(self, **query: str) -> None:
        self.browser.open(f"{self.ui}keys?{urllib.parse.urlencode(query)}")

    def ask_again(self) -> None:
        browser = self.browser
        self.skein("put", "app/keep", "first")
        self.open(key="app/keep", value="true")
        browser.expect("pre", "first")
        for value, button in (("second", "button[name=key]"), ("third", ".choice a[aria-current]")):
            self.skein("put", "app/keep", value)
            browser.click(button)
            browser.expect("pre", value)
        self.open(search="fourth")
        browser.expect(".empty", "No name or value contains “fourth”")
        self.skein("put", "app/keep", "fourth")
        browser.click("[name=search] + button")
        browser.expect(".card", "1 matching key")

    def cancel_after_another_write(self) -> None:
        browser = self.browser
        self.open(key="app/keep", value="true")
        browser.click("#edit")
        assert not browser.script(ASKS_BEFORE_LEAVING)
        browser.press("mine")
        assert browser.script(ASKS_BEFORE_LEAVING)
        self.skein("put", "app/keep", "theirs")
        browser.click("#preview")
        browser.expect("#commit", "Overwrite")
        browser.click("#cancel")
        browser.expect("pre.text", "theirs")
        assert not browser.script(ASKS_BEFORE_LEAVING)

    def create_with_the_keyboard(self) -> None:
        browser = self.browser
        self.open(prefix="app/")
        browser.click("#create")
        browser.press(f"keep {ENTER}")
        browser.expect(".notice.warn", "white space", "app/keep\\x20")
        assert browser.texts(":focus") == ["Back"]
        browser.press(ENTER)
        browser.expect("#draft:focus")
        browser.click("#preview")
        browser.click("#commit")
        browser.expect(".notice.ok", "Committed")
        assert not browser.script(ASKS_BEFORE_LEAVING)
        follow(browser, ".key-path a[href*=app]")
        browser.expect(".card h2", "2 keys")
        assert browser.texts(".key-name") == ["keep", "keep\\x20"]
        assert post(self.ui, creation("my app/a b")).json()["warning"] is None

    def walk_away_from_a_deletion(self) -> None:
        browser = self.browser
        follow(browser, ".key-name")
        follow(browser, "#delete")
        browser.expect("#commit", "Delete key")
        browser.script("history.back()")
        follow(browser, ".key-name")
        browser.expect("pre.text", "theirs")
        assert not browser.texts("#commit")

    def keep_credentials_off_the_screen(self) -> None:
        browser = self.browser
        values = {"db_password": "hunter1", "apikey": "hunter2", "db": f"{'#' * 200}\npassword: hunter3"}
        for key, value in (values | {"monkey": "banana"}).items():
            self.skein("put", f"zoo/{key}", value)
        self.open(prefix="zoo/")
        browser.expect("tbody tr", "monkey", "banana")
        assert "hunter" not in browser.script(VISIBLE_TEXT)
        self.open(search="hunter")
        browser.expect(".card", "3 matching keys")
        assert "hunter" not in browser.script(VISIBLE_TEXT)
        self.open(prefix="zoo/", history="true")
        browser.expect(".source", "banana")
        shown = browser.script(VISIBLE_TEXT)
        assert "banana" in shown and "hunter" not in shown, shown
        assert_looks_right(browser, "key-history-hidden")
        browser.click("summary")
        assert "hunter3" in browser.script(VISIBLE_TEXT)

    def download_a_large_value(self) -> None:
        value = "<html>" + "x" * 100_000 + "end"
        self.skein("put", "large", value)
        self.open(key="large", value="true")
        self.browser.expect(".card", "first 65,536 bytes", "Download")
        self.browser.click("#download")
        saved = self.box.home / "Downloads/large"
        until("the browser has saved the value", lambda: saved.read_text() == value)
        self.browser.expect("h1", "Keys")

    def search_in_values(self) -> None:
        browser = self.browser
        self.skein("put", "text", f"{'a ' * 500}ÜBER b")
        self.open(search="über")
        browser.expect("tbody tr", "…", "a ÜBER b")
        assert browser.texts("mark") == ["ÜBER"]
        assert_looks_right(browser, "key-matches")
        keys = [{"key": f"many/{n:03}", "value_text": "needle"} for n in range(200)]
        self.skein("kv", "import", stdin=json.dumps({"format": "skein-kv-1", "keys": keys}))
        self.open(search="needle")
        browser.expect(".card", "100 matching keys", "many/099")
        follow(browser, "a[href*=from_base64]")
        browser.expect(".card", "100 more matching keys", "many/100", "many/199")
        assert not browser.texts("a[href*=from_base64]")

    def offer_only_what_is_permitted(self) -> None:
        browser = self.browser
        for command in (
            "put team/shop/db 1",
            "put team/shop/own/a 1",
            "role add shop",
            "role grant-permission shop read team/shop/ --prefix",
            "user add ann --new-password secret",
            "user grant-role ann shop",
        ):
            self.skein(*command.split())
        flags = ["--user=ann", "--password=secret", "--keys=team/shop/", "--edit"]
        browser.open(start := start_ui(self.box, "ann-ui", *self.node.connection_flags(), *flags))
        ui = start.partition("keys?")[0]
        browser.expect(".key-name", "db")
        assert browser.texts("nav .group a") == ["Keys", "Store"] and not browser.texts("#create")
        links = browser.script("return [...document.querySelectorAll('a')].map((link) => link.href)")
        for link in sorted({*links, f"{ui}keys?key=team/shop/db&history=true"}):
            browser.open(link)
            browser.expect(".content .card")
            assert not browser.texts(".notice.bad, #create, #edit, #delete, .restore"), link
        browser.open(f"{ui}overview")
        browser.expect(".alerts", "permission denied")
        assert not browser.texts(".connection")

        grant = ["shop", "team/shop/own/", "--prefix"]
        self.skein("role", "grant-permission", grant[0], "readwrite", *grant[1:])
        browser.open(f"{ui}keys?key=team/shop/own/a&value=true")
        browser.expect("#edit")
        browser.open(start)
        browser.expect("#create")
        assert "may not write" in post(ui, creation("team/shop/new")).text
        preview = post(ui, creation("team/shop/own/b")).json()["id"]
        self.skein("role", "revoke-permission", *grant)
        assert post(ui, {"commit": {"id": preview}}).status == 403
        assert request(f"{ui}api/download?key=large").status == 403
