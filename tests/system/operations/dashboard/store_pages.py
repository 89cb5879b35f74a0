"""The Keys and Store pages, with an admin's and a viewer's login."""

import base64
import json
import urllib.parse

from appearance import assert_looks_right
from harness.browser import ENTER, Browser
from harness.checks import until
from harness.client import Response, request
from harness.nodes import Node
from harness.sandbox import Sandbox

HOSTILE = "<img/src=x/onerror=alert(1)>"
DB = "keys?key=shop/db&value=true"


def follow(browser: Browser, selector: str) -> None:
    """Much faster than a click of the pointer."""
    click = "const link = document.querySelector(arguments[0]); link?.click(); return link !== null"
    until(f"the page has {selector}", lambda: browser.script(click, selector))


def start_ui(box: Sandbox, name: str, *flags: str) -> str:
    ui = box.start(name, "skein", "ui", "--no-open", "-o", "json", "--timeout=60s", *flags)
    until("skein ui prints its URL", lambda: ui.output().rstrip().endswith("}"))
    return str(json.loads(ui.output())["url"])


def creation(key: str, text: str = "1") -> object:
    return {"create": {"key": key, "text": text}}


def post(ui: str, action: object, page: str = "") -> Response:
    """Sends a write as a script of `page` would, by default of the dashboard itself."""
    origin = urllib.parse.urljoin(page or ui, "/").rstrip("/")
    return request(f"{ui}api/edit", "POST", json.dumps(action), headers={"origin": origin})


class StorePages:
    """`node` has the built-in CA."""

    def __init__(self, box: Sandbox, node: Node, browser: Browser) -> None:
        self.box, self.node, self.browser = box, node, browser
        node.apply("{kind: KeyPolicy, name: shop, prefix: shop/, history: {versions: 20}, format: json}")
        for name, role in (("ann", "admin"), ("vic", "viewer")):
            box.skein("login", node.token(role), f"--context={name}", f"--name={name}")
        self.reader = start_ui(box, "reader-ui", "--context=ann")
        self.editor = start_ui(box, "editor-ui", "--context=ann", "--edit")
        self.viewer = start_ui(box, "viewer-ui", "--context=vic", "--edit")

    def run(self) -> None:
        self.skein("put", "shop/db", "[\r\n1]")
        self.skein("put", "shop/note", json.dumps(HOSTILE))
        self.search_without_writing()
        self.edit_through_a_conflict()
        self.refuse_a_broken_value_and_a_viewer()
        self.create_and_delete()
        self.refuse_to_create_and_delete()
        self.restore_a_prefix_and_a_key()
        self.show_the_store()
        assert not (errors := self.browser.script_errors()), errors

    def skein(self, *arguments: str) -> None:
        self.box.skein(*arguments, "--context=ann", "--timeout=60s")

    def stored(self) -> str:
        """With each CR escaped."""
        return str(request(f"{self.reader}api/{DB}").json()["key"]["value"]["text"])

    def deletion(self, key: str) -> object:
        shown = request(f"{self.reader}api/keys?{urllib.parse.urlencode({'key': key})}").json()["key"]
        encoded = base64.b64encode(key.encode()).decode()
        return {"delete": {"key_base64": encoded, "mod_revision": shown["mod_revision"]}}

    def preview(self, ui: str, text: str, *outcome: str) -> None:
        self.browser.open(ui + DB)
        follow(self.browser, "#edit")
        self.browser.script("document.getElementById('draft').select()")
        self.browser.insert(text)
        follow(self.browser, "#preview")
        self.browser.expect(*outcome or ("#commit",))

    def commit(self, *outcome: str) -> None:
        follow(self.browser, "#commit")
        self.browser.expect(*outcome or (".notice.ok", "Committed as revision"))

    def search_without_writing(self) -> None:
        browser = self.browser
        browser.open(f"{self.reader}keys")
        browser.click("[name=search]")
        browser.press(f"ONERR{ENTER}")
        browser.expect(".card", "1 matching key", "shop/note")
        assert browser.texts("mark") == ["onerr"] and not browser.texts("main img")
        follow(browser, ".key-name")
        browser.expect("pre", HOSTILE)
        assert not browser.texts("#edit, #delete")
        follow(browser, ".choice a[href*=history]")
        browser.expect(".card", "ann", "created", HOSTILE)
        assert not browser.texts("main img, .restore")
        for action in ({"commit": {"id": ""}}, creation("shop/new"), self.deletion("shop/db")):
            for ui, reason in ((self.reader, "--edit"), (self.editor, "own page")):
                response = post(ui, action, page=self.reader)
                assert response.status == 403 and reason in response.text, response

    def edit_through_a_conflict(self) -> None:
        self.preview(self.editor, "[\n2]")
        assert self.browser.texts(".removed, .added") == ["-1]\n", "+2]\n"]
        assert self.browser.texts("#commit") == ["Commit"]
        self.skein("put", "shop/db", "[\r\n3]")
        self.commit(".notice.bad", "has changed since the preview")
        assert self.stored() == "[\\r\n3]"
        # The draft outlasts the conflict, and a new fetch of the page's view.
        follow(self.browser, "nav a[href=store]")
        self.browser.script("history.back()")
        follow(self.browser, "#preview")
        self.browser.expect(".card", "after you opened it", "-3]", "+2]")
        assert self.browser.texts("#commit") == ["Overwrite"]
        assert_looks_right(self.browser, "key-preview")
        self.commit()
        assert self.stored() == "[\\r\n2]"

    def refuse_a_broken_value_and_a_viewer(self) -> None:
        self.preview(self.editor, "[", ".notice.bad", "KeyPolicy/shop")
        assert not self.browser.texts("#commit")
        follow(self.browser, "#cancel")
        self.browser.open(self.viewer + DB)
        self.browser.expect(".card", "may only read")
        assert not self.browser.texts("#edit, #delete")
        assert self.stored() == "[\\r\n2]"

    def create_and_delete(self) -> None:
        browser, name = self.browser, "<img src=x onerror=alert(1)>"
        browser.open(f"{self.editor}keys?prefix=shop/")
        follow(browser, "#create")
        browser.insert(name)
        browser.script("document.getElementById('draft').focus()")
        browser.insert(json.dumps(HOSTILE))
        assert_looks_right(self.browser, "key-new")
        follow(browser, "#preview")
        self.commit()
        browser.expect("pre", HOSTILE)
        follow(browser, ".key-path a[href*=shop]")
        browser.expect("tbody tr", name, HOSTILE, "by ann")
        assert not browser.texts("main img")
        follow(browser, ".key-name[href*=onerror]")
        browser.expect(".facts", "by ann")
        self.skein("put", f"shop/{name}", "7")
        follow(browser, "#delete")
        browser.expect(".notice.bad", "after you opened it")
        follow(browser, "#cancel")
        browser.expect("pre", "7")
        follow(browser, "#delete")
        browser.expect(".card", "Delete this key?", name, "-7")
        self.commit(".notice.ok", "The key is deleted")
        browser.expect(".card h2", "2 keys")

    def refuse_to_create_and_delete(self) -> None:
        for action, reason in (
            (creation("shop/db"), "already exists"),
            (creation("shop/"), "needs a name"),
            (creation("shop/new", "["), "KeyPolicy/shop"),
            (creation("/skein/new"), "own keys"),
            (self.deletion("/skein/config/default/KeyPolicy/shop"), "own keys"),
        ):
            response = post(self.editor, action)
            assert response.status == 400 and reason in response.text, response
        for action in (creation("shop/new"), self.deletion("shop/db")):
            response = post(self.viewer, action)
            assert response.status == 400 and "may not write" in response.text, response
        refused = [
            (self.editor, creation("late"), "since the preview"),
            (self.editor, self.deletion("shop/note"), "since the preview"),
        ]
        previews = [(ui, post(ui, action).json()["id"], reason) for ui, action, reason in refused]
        for key in ("late", "shop/note"):
            self.skein("put", key, json.dumps(HOSTILE))
        for ui, preview, reason in previews:
            response = post(ui, {"commit": {"id": preview}})
            assert response.status in (400, 403) and reason in response.text, response

    def restore_a_prefix_and_a_key(self) -> None:
        browser = self.browser
        self.skein("del", "shop/", "--prefix")
        browser.open(f"{self.editor}keys?prefix=shop/&history=true")
        browser.expect(".card", "ann", "deleted", "shop/db", "shop/note")
        assert_looks_right(self.browser, "key-history")
        follow(browser, ".restore")
        browser.expect(".card", "writes 2 keys and deletes 0", HOSTILE)
        self.commit()
        self.box.skein("kv", "apply", "-f-", "--prefix=shop/", "-m", HOSTILE, "--context=ann", stdin="db: 5")
        browser.open(f"{self.editor}keys?key=shop/db&history=true")
        browser.expect(".reason", HOSTILE)
        browser.expect("#mesh", "ann at ")
        follow(browser, ".restore")
        self.commit()
        assert self.stored() == "[\\r\n2]"

    def show_the_store(self) -> None:
        browser = self.browser
        self.box.start("watch", "skein", "watch", "shop/", "--prefix", "--context=ann")
        holder = self.box.start("lock", "skein", "lock", "jobs/nightly", "--context=ann", "--", "sleep", "600")
        for text in ("prefix shop/", f"pid {holder.pid}"):
            until(f"the store reports {text}", lambda text=text: text in request(f"{self.viewer}api/store").text)
        browser.open(f"{self.viewer}store")
        browser.expect(".card", "of a quota of", "Key history")
        browser.expect(".card", "Largest prefixes", "shop/")
        browser.expect("tbody tr", "prefix shop/", self.node.name)
        browser.expect("tbody tr", "jobs/nightly", f"pid {holder.pid}")
        assert not browser.texts(".alerts .notice")
        assert_looks_right(self.browser, "store")
        browser.open(f"{self.editor}keys?prefix=jobs/nightly/")
        follow(browser, ".key-name")
        browser.expect(".card", "with a lease cannot be edited")
        assert not browser.texts("#edit, #delete")
        (lock,) = request(f"{self.reader}api/keys?prefix=jobs/nightly/").json()["listing"]["rows"]
        assert "with a lease" in post(self.editor, self.deletion(lock["name"]["text"])).text
        holder.terminate()
