#!/usr/bin/env python3
# tier: ci
# area: services
# summary: `skein docker` with a mock engine: labels, health, Settings, replacement, and restarts of each part
# needs: root ip nft unshare nsenter curl
# takes: 1m
"""The container `web` on a server calls the container `api` on an agent. container-engines uses real engines."""

import signal
import socket

from engine import Container, Engine
from harness.checks import check_equal, confirm, eventually, passed, until
from harness.client import request
from harness.hosts import Process
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.resolver import start_resolver
from harness.sandbox import Sandbox, sandbox
from harness.traffic import Traffic
from harness.upstreams import Upstream

CONFIG = """
{ kind: Service, name: web, keys: true, nodes: all }
---
{ kind: Service, name: api, ports: [80, { name: admin, port: 9000 }], instance_wait: 60s }
---
{ kind: Authorization, name: api, service: api, allow: [{ from: [web] }] }
"""
API = "service=api port=8000 port.admin=9001 label.version=v1 weight=3"


def watch(engine: Engine) -> Process:
    flags = f"--engine={engine.path}", f"--settings-dir={engine.settings}"
    return engine.machine.start("watcher", "skein", "docker", *flags)


def is_closed(container: Container) -> bool:
    with socket.socket() as client:
        client.settimeout(0.2)
        return client.connect_ex((container.host.address, 8000)) != 0


def is_marked_ready(container: Container) -> bool:
    return "@skein-ready" in container.host.run("cat", "/proc/net/unix")


class Shop:
    def __init__(self, box: Sandbox) -> None:
        box.replace_file("/etc/resolv.conf", "nameserver 10.88.0.254\noptions timeout:30\n")
        box.replace_file("/etc/nsswitch.conf", "hosts: files dns\n")
        bridge = Bridge(box)
        m1, m2 = Machine(bridge, 1), Machine(bridge, 2)
        self.front, self.back = Engine(bridge, m1), Engine(bridge, m2)
        # One container starts before its watcher and one after it, and both before their nodes.
        self.web = Container(self.front, "web", "service=web open-ports=9001")
        self.watchers = [watch(self.front), watch(self.back)]
        self.watchers[1].wait_for("watching the engine")
        self.api = Container(self.back, "shop_api_1", API)
        self.server, self.agent = Mesh([Node(m1)], [Node(m2, supervised=True)]).init().nodes

    def call(self, host: str = "api") -> str:
        response = request(f"http://{self.web.host.address}:9001/{host}")
        check_equal(f"the call to {host} ({response.text})", response.status, 200)
        return response.text

    def instances(self) -> dict[str, dict]:
        return {it["name"]: it for it in self.server.json("services", "api")["services"][0]["instances"]}

    def is_served_by(self, *containers: Container) -> bool:
        return {self.call().split()[0] for _ in range(12)} == {it.id for it in containers}

    def findings(self) -> str:
        return self.server.host.attempt("skein", "doctor", "-o", "json").stdout


def check_calls(shop: Shop) -> None:
    eventually("doctor reports a container without a Service", lambda: "container web" in shop.findings())
    confirm(not is_marked_ready(shop.web), "an entry point would wait for it")
    shop.server.apply(CONFIG)
    eventually("it would then proceed", lambda: is_marked_ready(shop.web))
    eventually("web calls api by its bare name", lambda: shop.call() == f"{shop.api.id} 8000 web")
    eventually("a named port leads to its label's", lambda: shop.call("api.skein:9000") == f"{shop.api.id} 9001 web")
    confirm(shop.call("shop-api-1.api.default.instances.skein"), "the instance is named after its container")
    instance = shop.instances()["shop-api-1"]
    check_equal("its labels and weight", (instance["labels"], instance["weight"]), ({"version": "v1"}, 3))
    confirm(is_closed(shop.api) and is_closed(shop.web), "only open-ports can be reached from the engine's network")


def check_keys(shop: Shop) -> None:
    key, env = "/skein/keys/default/web/a", {"SKEIN_KEYS_ENDPOINT": "http://240.0.0.1:2379", "SKEIN_TIMEOUT": "60s"}
    shop.web.host.skein("put", key, "stored", env=env)
    confirm("stored" in shop.server.skein("get", key), "a container writes its keys")
    url = f"http://240.0.0.1:2379/v1/keys/{key}"
    confirm(shop.web.host.run("curl", "-sS", url) == "stored", "it reads them over HTTP")
    for container, reason in [(shop.web, "permission denied"), (shop.api, "keys: true")]:
        refusal = container.host.attempt("skein", "get", "/skein/keys/default/api/a", env=env).stderr
        confirm(reason in refusal, f"other keys are refused ({reason})")


def check_without_network(shop: Shop) -> None:
    network = Machine(shop.front.bridge, 3)
    network.ip("link delete eth0")
    offline = Container(shop.front, "offline", "service=web", network)
    eventually("a container without a network resolves services", lambda: network.run("getent", "hosts", "api"))
    offline.remove()


def check_mistakes(shop: Shop) -> None:
    engine = shop.front
    typo = Container(engine, "typo", "service=api prot=8000")
    image = Container(engine, "image", "service=api", Image="labelled")
    shared, other = {"NetworkMode": f"container:{shop.web.id}"}, shop.web.inspection["NetworkSettings"]
    mistakes = {
        "skein.prot": typo,
        "its image sets": image,
        "uses the machine's network": Container(engine, "host", API, engine.machine),
        "the identity of web": Container(engine, "shared", API, shop.web.host, HostConfig=shared),
        "process was not found": Container(engine, "reused-pid", API, image.host, NetworkSettings=other),
    }
    for text in mistakes:
        shop.watchers[0].wait_for(text)
    eventually("the log and doctor name each mistake", lambda: all(map(shop.findings().__contains__, mistakes)))
    confirm(is_closed(typo), "a container with an invalid label is closed")
    confirm(not any(it.run("nft", "list", "ruleset") for it in (engine.machine, image.host)), "the others get no rules")
    confirm(list(shop.instances()) == ["shop-api-1"] and shop.call().endswith("web"), "none gets an identity")
    for container in mistakes.values():
        container.remove()
    watch(engine).wait_for("already watches")
    passed("a second watcher is refused")


def check_health(shop: Shop) -> None:
    second = Container(shop.back, "shop_api_2", API)
    until("both containers get calls", lambda: shop.is_served_by(shop.api, second))
    for action, state, serving in [
        ("health_status: unhealthy", {"Health": {"Status": "unhealthy"}}, []),
        ("health_status: healthy", {"Health": {"Status": "healthy"}}, [second]),
        ("pause", {"Status": "paused"}, []),
        ("unpause", {"Status": "running"}, [second]),
    ]:
        second.change(action, **state)
        eventually(f"calls follow the event {action}", lambda serving=serving: shop.is_served_by(shop.api, *serving))
    shop.back.emit(shop.api, "kill", signal="1")
    shop.back.emit(second, "kill", signal="15")
    eventually("only the stop signal drains a container", lambda: shop.is_served_by(shop.api))
    second.remove()


def check_settings(shop: Shop) -> None:
    engine, file = shop.back, shop.back.settings / "default/api/conf/word"

    def apply(word: str, on_change: str = "{ signal: HUP }") -> None:
        fields = f"files: {{ conf/word: {word} }}, on_change: {on_change}, min_healthy_time: 10ms"
        shop.server.apply(f"{{ kind: Settings, name: api, {fields} }}")

    apply("one")
    mounts = engine.mounts("default/api")
    for name, wrong in {"writable": engine.mounts("default/api", True), "other": engine.mounts("default/web")}.items():
        container = Container(engine, name, "service=api", Mounts=wrong)
        shop.watchers[1].wait_for(f"container {name} gets no settings")
        container.remove()
    eventually("files are ready for the next container", lambda: file.read_text() == "one")
    modes = [it.stat().st_mode & 0o777 for it in (engine.settings, file.parent, file)]
    check_equal("the modes of the top directory, a subdirectory and a file", modes, [0o700, 0o755, 0o444])

    both = [Container(engine, name, it, Mounts=mounts) for name, it in {"a": API, "b": "service=api"}.items()]

    def have(word: str, signals: int) -> bool:
        return file.read_text() == word and all(it.process.output().count("reloaded") == signals for it in both)

    until("both run the first version", lambda: shop.watchers[1].log().count("running with settings") == 2)
    apply("two")
    eventually("containers that share a directory get its files and the signal", lambda: have("two", 1))
    apply("three", "restart")
    until("both await a start", lambda: shop.watchers[1].log().count("at the next start") == 2)
    shop.watchers[1].stop()
    confirm(have("three", 1), "the files stay without the watcher")
    shop.watchers[1] = watch(engine)
    eventually("its successor knows what they run", lambda: shop.watchers[1].log().count("at the next start") == 2)
    apply("four")
    eventually("it delivers the next change", lambda: have("four", 2))
    for container in both:
        container.remove()


def check_restarts(shop: Shop, traffic: Traffic) -> None:
    shop.back.set_down(True)
    shop.watchers[1].wait_for("cannot watch the engine")
    traffic.wait_for_successes(3)
    shop.api.remove()
    eventually("an exit is noticed without the engine", lambda: not shop.instances())
    shop.api = Container(shop.back, "shop_api_1", API)
    shop.back.set_down(False)
    confirm(shop.is_served_by(shop.api), "calls wait for the replacement, which is found without its event")

    check_equal("the watcher's exit code", shop.watchers[0].stop(), 0)
    shop.watchers[1].stop(signal.SIGKILL)
    confirm(is_closed(shop.api), "a container stays closed without its watcher")
    shop.watchers = [watch(shop.front), watch(shop.back)]
    for watcher in shop.watchers:
        watcher.wait_for("accepted by the node")
    confirm(shop.is_served_by(shop.api), "new watchers take over")

    shop.agent.restart()
    confirm(shop.is_served_by(shop.api), "the container returns to a restarted node")


def check_without_watcher(box: Sandbox, shop: Shop) -> None:
    ip = "10.88.0.254"
    start_resolver(ip, dict.fromkeys(["api.outside.test", "db", "api", "api.example.test", "api.skein"], ip))
    outside = f"api.outside.test:{Upstream('outside', ip).port}"
    shop.server.apply("{ kind: Service, name: closed, egress: [] }", "--wait")
    conf = box.write("closed.conf", f"nameserver {ip}\nsearch example.test\n")
    closed = Container(shop.front, "closed", "service=closed", ResolvConfPath=str(conf))
    until("its rules are loaded", lambda: "@th" in closed.host.run("nft", "list", "ruleset"))
    until("so is its egress list", lambda: "admin-prohibited" in closed.host.run("nft", "list", "ruleset"))

    def resolve(*names: str) -> str:
        return closed.host.attempt("getent", "ahostsv4", *names, env={"RES_OPTIONS": "timeout:1 attempts:1"}).stdout

    shop.watchers[0].stop(signal.SIGKILL)
    eventually("outside names resolve without the watcher", lambda: ip in resolve("api.outside.test."))
    confirm(ip in resolve("db."), "so do the engine's short names")
    confirm(not resolve("API.", "api.example.test.", "api.skein."), "a Service's name leads to no outside host")
    confirm(shop.call(outside) == "outside", "a container reaches an outside host")
    denied = closed.host.attempt("bash", "-c", f"echo > /dev/tcp/{outside.replace(':', '/')}")
    confirm("No route to host" in denied.stderr, "an egress list still applies")
    eventually("doctor names the watcher", lambda: "`skein docker` has stopped" in shop.findings())
    shop.watchers[0] = watch(shop.front)
    eventually("that ends when it returns", lambda: "`skein docker` has stopped" not in shop.findings())
    eventually("Services resolve again with the next watcher", lambda: resolve("api.").startswith("240."))


def main() -> None:
    with sandbox(isolated=True) as box:
        shop = Shop(box)
        check_calls(shop)
        check_keys(shop)
        check_without_network(shop)
        traffic = Traffic("calls across all these changes", shop.call)
        check_mistakes(shop)
        check_health(shop)
        eventually("problems end with their containers", lambda: "not in the mesh" not in shop.findings())
        check_restarts(shop, traffic)
        traffic.finish()
        check_settings(shop)
        check_without_watcher(box, shop)


if __name__ == "__main__":
    main()
