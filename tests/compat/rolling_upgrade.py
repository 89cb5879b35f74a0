#!/usr/bin/env python3
# tier: long
# area: compat
# summary: A rolling upgrade from real binaries of the latest release, and back, with an agent and services
# needs: root ip unshare nsenter openssl curl cargo git
# takes: 4m
# timeout: 40m
"""Follows Upgrade and Downgrade in docs/operate/upgrade.md, under traffic and writes.

The laptop's commands and every `skein run` stay on the release throughout. `tests/compat/release` provides its binary.
"""

import itertools
import json
import os
import re
import ssl
import subprocess
from functools import partial
from typing import Any

from harness.checks import check, check_equal, confirm, eventually, passed, until
from harness.client import request
from harness.nodes import Node
from harness.sandbox import sandbox
from harness.traffic import Traffic
from shop import HERE, SITE, Shop, check_policy, web_calls_api

RELEASE = "0.6"
PAUSE_SECONDS = 0.1
NOTES = """
- {kind: Service, name: notes, keys: true}
- {kind: Secret, name: notes, values: {token: hush}}
- {kind: Settings, name: notes, env: {TOKEN: {secret: notes, key: token}}}
"""
# So small that the agent gets a cell of its own.
SMALL_CELLS = "--gossip-cell-size=2"
SERVER_FLAGS = ["--corruption-check-interval=2s", "--quota=4MiB"]
POLICY = "{kind: KeyPolicy, name: prices, prefix: prices/, history: {versions: 100}}"
PUT_AND_GET = 'url=$SKEIN_KEYS_ENDPOINT/v1/keys/${SKEIN_KEYS_PREFIX}a; curl -sS -X PUT -d "$0" $url; curl -sS $url'


class Writer:
    """Writes new keys, and watches them."""

    def __init__(self, shop: Shop) -> None:
        self.shop, self.numbers = shop, itertools.count()
        revision = json.loads(shop.skein("put", "start", "", "-o", "json"))["revision"]
        self.watch = shop.laptop.start("watch", shop.program, "watch", "orders/", "--prefix", f"--rev={revision}")
        self.writes = Traffic("writes", self._write, PAUSE_SECONDS)

    def check_copy(self, server: Node) -> None:
        acknowledged = {it.result for it in self.writes.successes()}
        stored = self.shop.skein("get", "orders/", "--prefix", f"--endpoints={server.address('client')}")
        check_equal(f"the writes that {server.name} lost", acknowledged - set(stored.splitlines()), set())

    def finish(self) -> None:
        self.writes.stop()
        # A write that is in flight when its node stops may get no response.
        check_equal("failed writes", [it for it in self.writes.errors() if "outcome_unknown" not in it], [])
        for server in self.shop.mesh.servers:
            self.check_copy(server)
        passed(f"every server has the {len(self.writes.successes())} acknowledged of {next(self.numbers)} writes")
        events = sorted(f"put\t{row}" for row in self.shop.skein("get", "orders/", "--prefix").splitlines())
        eventually("the watch has each write once", lambda: sorted(self.watch.output().splitlines()) == events)

    def _write(self) -> str:
        number = next(self.numbers)
        self.shop.skein("put", f"orders/{number}", number, "-o", "json")
        return f"orders/{number}\t{number}"


class Prices:
    """A sync job under a KeyPolicy, which writes each value three times."""

    def __init__(self, shop: Shop) -> None:
        self.shop, self.numbers = shop, itertools.count()
        shop.skein("apply", "-f", "-", stdin=POLICY)
        self.first_revision = self._put("prices/tea", "first")
        self._put("prices/tea", "second")
        self.writes = Traffic("repeated writes", self._sync, PAUSE_SECONDS)

    def check_repeat(self) -> None:
        revision = self._put("prices/tea", "second")
        for server in self.shop.mesh.servers:
            history = server.json("kv", "history", "prices/tea")
            check(history["changes"][0]["revision"] != revision, f"{server.name} lists a repeated write")

    def flood(self) -> None:
        """Leaves a history that was dropped in part, which the release must then take over."""
        for number in range(45):
            self._put("prices/tmp/blob", f"{number:0100000}")

        def subjects() -> list[str]:
            return [it["subject"] for it in self.shop.mesh.server().json("events", "--kind=store")["events"]]

        eventually("an event names the prefix that lost history", lambda: subjects() == ["prices/tmp/"])

    def check_hashes(self) -> None:
        """The corruption check's digest covers the key history, which etcd's hash does not."""

        def logged(pattern: str) -> set[str]:
            logs = "".join(it.process.log() for it in self.shop.mesh.servers)
            return {line for line in logs.splitlines() if re.search(pattern, line)}

        self.writes.wait_for_successes(4)
        complete = "completed the corruption check.* members=3"
        earlier = logged(complete)
        # The first one may have begun before those writes.
        until("all servers compare their state", lambda: len(logged(complete) - earlier) >= 2)
        check_equal("the checks with different hashes", logged("state is corrupt|NoMajority"), set())

    def finish(self) -> None:
        self.writes.stop()
        check_equal("failed writes", [it for it in self.writes.errors() if "outcome_unknown" not in it], [])
        self.shop.skein("kv", "restore", "prices/tea", f"--to={self.first_revision}", "--yes")
        confirm(self.shop.skein("get", "prices/tea").strip() == "first", "a value from before the upgrade is restored")

    def _sync(self) -> None:
        self._put("prices/sync", next(self.numbers) // 3)

    def _put(self, key: str, value: object) -> int:
        return int(json.loads(self.shop.skein("put", key, value, "-o", "json"))["revision"])


class Upgrade:
    """Starts the services and their clients, and replaces the nodes beneath them."""

    def __init__(self, shop: Shop) -> None:
        self.shop, self.mesh = shop, shop.mesh
        self.tls = ssl.create_default_context(cafile=shop.laptop.home / "ca.pem")
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.instances = [shop.start_api(node) for node in (self.mesh.servers[1], *self.mesh.agents)]
        self.callers = [shop.start_web(node) for node in self.mesh.nodes]
        self.wait_for_services()
        self.mesh.server().apply(NOTES, "--wait")
        worker = (shop.program, "run", "notes", "--follow-settings", "--", "sh", "-c", "printenv TOKEN; exec sleep 1h")
        self.worker = self.mesh.agents[0].host.start("notes", *worker)
        self.worker.wait_for("hush")
        self.writer, self.prices = Writer(shop), Prices(shop)
        self.last_version = self.history()[0]["version"]
        # The descriptor store carries these across the restart of their own node too.
        self.visitors = [
            Traffic(f"HTTPS requests to {node.name}", partial(self.serves, node, "/", "pages"), PAUSE_SECONDS)
            for node in self.mesh.nodes
        ]

    def serves(self, node: Node, path: str, body: str) -> bool:
        response = request(f"https://{node.ip}{path}", host=SITE, tls=self.tls)
        check_equal(f"{path} on {node.name}", (response.status, response.text), (200, body))
        return True

    def calls_api(self, node: Node) -> bool:
        return web_calls_api(node) and self.serves(node, "/api", "edge")

    def wait_for_services(self) -> None:
        def has_all_instances(server: Node) -> bool:
            instances = server.json("services", "api")["services"][0]["instances"]
            return [it["state"] for it in instances] == ["healthy"] * len(self.instances)

        until("all instances are healthy", lambda: all(map(has_all_instances, self.mesh.servers)))
        until("every node can call the API", lambda: all(map(self.calls_api, self.mesh.nodes)))
        for node in self.mesh.nodes:
            check_policy(node)

    def is_at(self, version: str, *, downgrade: bool = False) -> bool:
        status = json.loads(self.shop.skein("status", "-o", "json"))
        return (status["cluster_version"], status["downgrade"]) == (version, downgrade)

    def replace_all(self, program: str, version: str, *, downgrade: bool) -> None:
        """The agent comes last in both directions, so that it meets both newer and older servers."""
        leader = self.mesh.leader()
        for server in sorted(self.mesh.servers, key=lambda it: it is leader):
            check(self.is_at(RELEASE, downgrade=downgrade), "the cluster version changed before the last server")
            self.replace(server, program, version)
            self.writer.check_copy(server)
            self.prices.check_hashes()
        eventually(f"the cluster version is {version}", lambda: self.is_at(version))
        self.prices.check_repeat()
        self.prices.check_hashes()
        passed(f"the servers had the same hash at each step to {version}")
        for agent in self.mesh.agents:
            self.replace(agent, program, version)

    def wait_for_cell(self) -> None:
        until("the agent has a gossip cell", lambda: self.cells() == 1)

    def cells(self) -> int:
        """The gossip cells that the leader knows."""
        leader = self.mesh.leader()
        credentials = leader.data_dir / "credentials"
        tls = ssl.create_default_context(cafile=credentials / "ca.pem")
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        tls.load_cert_chain(credentials / "cert.pem", credentials / "key.pem")
        metrics = request(f"https://{leader.address('admin')}/metrics", tls=tls).text
        check("skein_config_refused" in metrics, f"{leader.name} responds with {metrics[:200]}")
        return sum(map(int, re.findall(r"^skein_relay_cells (\d+)", metrics, re.MULTILINE)))

    def replace(self, node: Node, program: str, version: str) -> None:
        # A service cannot call while its own node is down.
        others = itertools.cycle(it for it in self.mesh.nodes if it is not node)
        calls = Traffic("service calls from the other nodes", lambda: self.calls_api(next(others)))
        calls.wait_for_successes(6)
        check_equal(f"the exit code of {node.name}", node.stop(), 0)
        calls.wait_for_successes(6)
        self.writer.writes.wait_for_successes(3)
        node.program = program
        node.start().wait_until_ready()
        until(f"{node.name} reports {version}", lambda: self.versions()[node.name].startswith(f"{version}."))
        self.mesh.wait_until_synced()
        self.wait_for_cell()
        self.wait_for_services()
        marker = f"{node.name} runs {version}"
        self.shop.publish(marker)
        confirm(all(self.serves(it, "/edition", marker) for it in self.mesh.nodes), f"{marker}, and changes apply")
        calls.finish()
        self.check_keys_over_http(marker)

    def check_keys_over_http(self, value: str) -> None:
        for node in self.mesh.nodes:
            output = node.host.run(self.shop.program, "run", "notes", "--", "sh", "-c", PUT_AND_GET, value)
            check_equal(f"the key on {node.name}", output, value)

    def history(self) -> list[dict[str, Any]]:
        return self.mesh.server().json("config", "history")["versions"]

    def check_migration(self) -> None:
        """A mesh that the release created has today's defaults, except that agents got every Service's Secrets."""

        def migrations() -> list[dict[str, Any]]:
            return [it for it in self.history() if it["version"] > self.last_version and it["author"] != "operator"]

        server = self.mesh.server()
        eventually("the upgrade has added one config version", lambda: len(migrations()) == 1)
        services = [it for it in server.json("config", "export")["resources"] if it["kind"] == "Service"]
        selectors = {it["name"]: it.get("nodes") for it in services}
        check_equal("the Services' nodes", selectors, {"api": None, "notes": "all", "web": None})
        self.check_keys_over_http("migrated")
        for command, remedy in ((("apply", "-f", "-"), "nodes: all"), (("downgrade", "validate", RELEASE), "labels")):
            done = self.shop.laptop.attempt(self.shop.program, *command, stdin=NOTES)
            check(done.returncode != 0 and remedy in done.stderr, f"{command} was not refused: {done}")
        names = ", ".join(it.name for it in self.mesh.nodes)
        server.apply(NOTES.replace("keys: true", f"keys: true, nodes: [{names}]"), "--wait")
        passed("the agent keeps its Secrets and keys, and the old files cannot take them away")

    def check_edition_field(self) -> None:
        """The release's command accepts both values, so the refusal is the server's."""
        apply = (self.shop.program, "apply", "-f", "-", "--wait=60s")
        self.shop.laptop.run(*apply, stdin="{kind: Defaults, edition: v0.5}")
        older = self.shop.laptop.attempt(*apply, stdin="{kind: Defaults, edition: v0.4}")
        check(older.returncode != 0 and "edition" in older.stderr, f"an older edition was not refused: {older}")
        passed("`edition: v0.5` is accepted, and an older value is refused")

    def versions(self) -> dict[str, str]:
        return {it["name"]: it["version"] or "" for it in self.mesh.server().json("status")["nodes"]}

    def finish(self) -> None:
        for visitor in self.visitors:
            visitor.finish()
        self.writer.finish()
        self.prices.finish()
        runs = [*self.instances, *self.callers, self.worker]
        confirm(all(it.poll() is None for it in runs), "no `skein run` has ended")
        check_equal("the starts of the worker", self.worker.output().count("hush"), 1)


def main() -> None:
    # Before the isolation, because a build needs the network.
    previous = subprocess.check_output([HERE / "release"], text=True).strip()
    os.environ["SKEIN_PREVIOUS"] = previous
    with sandbox(isolated=True) as box:
        version = ".".join(box.skein("--version").split()[1].split(".")[:2])
        check(version != RELEASE, f"this build is {RELEASE} too")
        shop = Shop(box, SMALL_CELLS, program=previous, supervised=True)
        for server in shop.mesh.servers:
            server.flags += SERVER_FLAGS
            server.environment["SKEIN_LOG"] = "info,store_raft::corruption_check=debug"
        # Short enough for certificates to be renewed while the versions are mixed.
        shop.found("--certificate-ttl=60s")
        upgrade = Upgrade(shop)
        shop.mesh.wait_until_synced()
        upgrade.wait_for_cell()
        upgrade.replace_all("skein", version, downgrade=False)
        upgrade.prices.flood()
        upgrade.check_migration()
        upgrade.check_edition_field()

        shop.skein("downgrade", "validate", RELEASE)
        shop.skein("downgrade", "enable", RELEASE)
        eventually("the downgrade has begun", lambda: upgrade.is_at(RELEASE, downgrade=True))
        confirm(upgrade.cells() == 1, "the agent keeps its cell")
        upgrade.replace_all(previous, RELEASE, downgrade=True)
        upgrade.finish()


if __name__ == "__main__":
    main()
