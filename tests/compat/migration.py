# part-of: stored-mesh
"""What the migration to the current defaults does to a recorded mesh."""

import concurrent.futures
import json
import time
from typing import Any

from harness.checks import check, check_equal, confirm, eventually, passed
from harness.hosts import Host
from harness.nodes import Node
from harness.upstreams import Handler
from shop import SITE, Shop

# Longer than the 15 s that a route used to wait for a response.
DOWNLOAD_SECONDS = 17
FILES = "{kind: VirtualHost, name: files, domains: [files.example], routes: [files: {root: %s}]}"


class Pages(Handler):
    """Also serves a slow download, and the headers of a request."""

    def do_GET(self) -> None:
        if self.path == "/headers":
            self.respond(200, json.dumps({name.lower(): value for name, value in self.headers.items()}))
        elif self.path == "/slow":
            self.send_response(200)
            self.send_header("content-length", str(DOWNLOAD_SECONDS))
            self.end_headers()
            for _ in range(DOWNLOAD_SECONDS):
                time.sleep(1)
                self.wfile.write(b".")
        else:
            super().do_GET()


def without_migration(state: dict[str, Any]) -> dict[str, Any]:
    """Removes the Defaults and the version that the migration adds. No recording has Defaults."""
    resources = [it for it in state["config export"] if it["kind"] != "Defaults"]
    versions = [it for it in state["config history"] if it["author"] != "skein"]
    return state | {"config export": resources, "config history": versions}


class Migration:
    """The checks of a mesh that `release` has recorded, with that release's edition."""

    def __init__(self, shop: Shop, release: str) -> None:
        self.shop, self.minor = shop, int(release.split(".")[1])
        self.root = shop.laptop.home / "files" / "site"
        self.root.mkdir(parents=True)
        (self.root.parent / "private").write_text("private")
        (self.root / "link").symlink_to("../private")
        shop.pages.RequestHandlerClass = Pages
        for node in shop.mesh.nodes:
            node.flags.append(f"--files-root={self.root.parent}")

    def get(self, node: Node, path: str, *flags: str, ip: str = "127.0.0.1") -> tuple[int, str]:
        """The status and the body, from the node's own machine. The status is 0 if the port is closed."""
        command = ["curl", "-sk", "--http1.1", "--write-out", "\n%{http_code}", "--resolve", f"{SITE}:443:{ip}"]
        output = node.host.attempt(*command, *flags, f"https://{SITE}{path}", seconds=120).stdout
        body, _, status = output.rpartition("\n")
        return int(status), body

    def forwarded(self, node: Node, *headers: str) -> dict[str, str]:
        flags = [word for header in headers for word in ("--header", header)]
        received: dict[str, str] = json.loads(self.get(node, "/headers", *flags)[1])
        return received

    def check_listeners(self, nodes: list[Node], when: str, is_strict: bool = True) -> None:
        for node in nodes:
            forged = self.forwarded(node, "x-forwarded-host: evil.example", "x-forwarded-for: 10.6.6.6")
            check("evil" not in str(forged) and "10.6.6.6" not in str(forged), f"{node.name} forwards {forged}")
            check_equal(f"IPv6 on {node.name}", self.get(node, "/", ip="[::1]")[0], 0 if self.minor < 3 else 200)
            is_old = is_strict and self.minor < 5
            for path in ("/100%", "/a%2Fb"):
                check_equal(f"{path} on {node.name}", self.get(node, path)[0], 400 if is_old else 200)
            upgraded = self.forwarded(node, "connection: upgrade", "upgrade: other")
            check_equal(f"an upgrade on {node.name}", "upgrade" in upgraded, self.minor >= 5)
        passed(f"{when}, a forged header is removed, and what was closed is closed")

    def wait_for_commit(self, host: Host) -> None:
        def count() -> int:
            return sum(it["author"] == "skein" for it in host.json("config", "history")["versions"])

        expected = int(self.minor < 5)
        eventually(f"the history has {expected} migrations", lambda: count() == expected)

    def start_download(self, node: Node) -> concurrent.futures.Future[tuple[int, str]]:
        return concurrent.futures.ThreadPoolExecutor().submit(self.get, node, "/slow")

    def check_new_files(self) -> None:
        """Applies files that have none of the migration's settings."""
        shop, config = self.shop, f"[{{kind: Defaults, edition: v0.5}}, {FILES % self.root}]"
        plan = shop.laptop.json("apply", "-f", "-", "--dry-run", stdin=config)
        check_equal("whether dropping the migration's settings is refused", plan["refused"], self.minor < 5)
        shop.skein("apply", "-f", "-", "--wait=60s", "--accept-impact", stdin=config)
        self.check_listeners(shop.mesh.nodes, "after an apply without the settings", is_strict=False)
        for node in shop.mesh.nodes:
            _, body = self.get(node, "/link", "--header", "host: files.example", "--connect-to", "::127.0.0.1:")
            check_equal(f"a link out of the root on {node.name}", body == "private", self.minor >= 4)
        refusal = shop.laptop.attempt("skein", "apply", "-f", "-", stdin="{kind: Defaults, edition: v0.4}")
        confirm(refusal.returncode == 3 and "lenient_urls" in refusal.stderr, "an older edition is refused")
        shop.skein("config", "rollback", "--yes", "--wait=60s")
