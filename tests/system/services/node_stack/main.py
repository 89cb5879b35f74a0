#!/usr/bin/env python3
# tier: long
# area: services changes
# summary: `npm start` and Redis through deployments, rotations, a reboot and stops, with a crash after each change
# needs: root ip nft unshare nsenter node npm=apt:npm redis-server
# takes: 4m
# timeout: 15m
"""The steps of `moving-in` with a second stack. A finished change must stay, and every stop must be clean."""

import json
import shutil
from pathlib import Path

from harness.checks import check, check_equal, confirm, eventually, passed, until
from harness.client import request
from harness.hosts import Process, descendants, is_running
from harness.machines import Bridge
from harness.manual import code_blocks
from harness.nodes import LoopbackNode
from harness.sandbox import Sandbox, sandbox
from harness.traffic import Traffic

IP = "10.88.0.254"
CONFIG = """
{ kind: Service, name: queue, protocol: tcp, ports: [6379] }
---
{ kind: Service, name: web }
---
{ kind: Listener, name: edge, bind: ":8080", protocol: http }
---
{ kind: VirtualHost, name: web, domains: ["*"], routes: [{ to: { service: web } }] }
---
{ kind: RolloutPolicy, bake: 2s, traffic_timeout: 2s }
"""
SETTINGS = """{ kind: Settings, name: web, start_timeout: 30s, min_healthy_time: 2s,
  env: { CACHE_MB: %s, REDIS_PASSWORD: { secret: queue, key: %s } } }"""
REDIS = 'exec redis-server "$SKEIN_SETTINGS_DIR/redis.conf" --protected-mode no --save ""'


class Stack:
    def __init__(self, box: Sandbox) -> None:
        Bridge(box)
        box.resolve_services()
        box.environment["npm_config_update_notifier"] = "false"
        self.box, self.link = box, box.home / "current"
        self.node = LoopbackNode(box, "n1", IP, "--workers=1").start("init").wait_until_ready()
        self.node.printed_token()
        self.node.apply(CONFIG)
        self.set_password("a", "first")
        self.set_password("b", "unused")
        [recipe] = [it for it in code_blocks("services/settings.md", {}) if "redis.conf" in it]
        self.node.apply(f"{recipe}\n---\n{SETTINGS % (64, 'a')}", "--wait")
        self.add_release("1")
        self.start()

    def start(self) -> None:
        run = ("skein", "run", "queue", "--isolate", "--port=6379")
        self.redis = self.box.start("queue", *run, "--", "sh", "-c", REDIS)
        self.redis.wait_for("registered")
        self.webs = [self.run(name, "--isolate", "--port=8000") for name in ("one", "two")]
        for web in self.webs:
            web.wait_for("registered")

    def run(self, name: str, *flags: str) -> Process:
        command = ("skein", "run", "web", f"--working-dir={self.link}", *flags, "--", "npm", "start")
        return self.box.start(name, *command, env={"PORT": "8000"})

    def add_release(self, name: str) -> Path:
        release = self.box.home / "releases" / name
        release.mkdir(parents=True)
        shutil.copy(Path(__file__).with_name("app.js"), release)
        (release / "package.json").write_text('{"scripts": {"start": "node app.js"}}')
        self.link.unlink(missing_ok=True)
        self.link.symlink_to(release)
        return release

    def set_password(self, key: str, value: str) -> None:
        self.node.skein("secret", "create", "queue", f"--from-file={key}=-", "--merge", "--wait=60s", stdin=value)

    def starts(self) -> list[list[dict[str, str]]]:
        lines = [it.output().splitlines() for it in self.webs]
        return [[json.loads(it.removeprefix("started ")) for it in own if it.startswith("started ")] for own in lines]

    def wait_until_running(self, state: str = "CURRENT", **expected: str) -> None:
        def is_running_everywhere() -> bool:
            last = [own[-1] for own in self.starts()]
            check(all(expected.items() <= it.items() and is_running(it["pid"]) for it in last), f"they run {last}")
            listed = self.node.skein("services", "web")
            check(listed.count(state) == listed.count(" HEALTHY") == 2, listed)
            return True

        eventually(f"both instances are {state} with {expected}", is_running_everywhere)

    def crash(self, **expected: str) -> None:
        """Crashes each instance once, with anonymous requests."""
        self.wait_until_running(**expected)
        doomed = [own[-1]["pid"] for own in self.starts()]
        while any(map(is_running, doomed)):
            pid = until("an instance crashes", lambda: call("/crash")["pid"])
            until("it has exited", lambda it=pid: not is_running(it))
        self.wait_until_running(**expected)
        report = self.box.attempt("skein", "doctor", *self.node.connection_flags()).stdout
        check_equal(f"the reported exits in {report}", report.count("the cause"), 2)


def call(path: str = "/") -> dict[str, str]:
    response = request(f"http://{IP}:8080{path}", "POST")
    check(response.status == 200, f"status {response.status}: {response.text[:200]}")
    return response.json()


def without_failed_calls(stack: Stack, *arguments: str, stdin: str = "", code: int = 0) -> None:
    calls = Traffic("calls", call, pause_seconds=0.1)
    done = stack.box.attempt("skein", *arguments, *stack.node.connection_flags(), stdin=stdin, seconds=300)
    check_equal(f"the exit code after {done.stdout}{done.stderr}", done.returncode, code)
    calls.wait_for_successes(5)
    calls.finish()


def deploy(stack: Stack) -> None:
    (stack.add_release("broken") / "broken").touch()
    without_failed_calls(stack, "restart", "web", code=1)
    stack.wait_until_running(release="1")
    release = stack.add_release("2")
    without_failed_calls(stack, "restart", "web")
    # A link that has moved is no deployment yet.
    stack.add_release("3")
    stack.crash(release="2")
    confirm(stack.node.skein("services", "web").count(str(release)) == 2, "`services` shows the release")
    without_failed_calls(stack, "restart", "web")


def restart_redis(stack: Stack) -> None:
    """Both instances exit, and fail to start until Redis is back."""
    doomed = [own[-1]["pid"] for own in stack.starts()]
    stack.set_password("b", "second")
    until("both have lost Redis", lambda: not any(map(is_running, doomed)))
    stack.wait_until_running(release="3", password="first")


def rotate_password(stack: Stack) -> None:
    without_failed_calls(stack, "apply", "-f-", "--rollout", stdin=SETTINGS % (64, "b"))
    for _ in range(3):
        stack.crash(password="second")
    job = stack.box.skein("run", "web", "--", "printenv", "REDIS_PASSWORD")
    confirm(job == "second\n", "a job on the same machine gets the new password")


def change_value(stack: Stack) -> None:
    without_failed_calls(stack, "apply", "-f-", "--rollout", stdin=SETTINGS % (128, "b"))
    stack.crash(cache="128")
    report = "not reverted, because that could undo a protection or a rotation); to undo the change"
    eventually("the exit is reported, and the change stays", lambda: report in stack.node.skein("rollout", "status"))


def crash_late(stack: Stack) -> None:
    without_failed_calls(stack, "apply", "-f-", "--wait=60s", stdin=SETTINGS % ("1G", "b"))
    stack.box.write("cache-full", "")
    stack.wait_until_running("FAILED", cache="128", release="3", password="second")


def reboot(stack: Stack) -> None:
    """The value that crashes is still committed."""
    for unit in (*stack.webs, stack.redis):
        unit.stop()
    stack.node.restart()
    stack.start()
    stack.wait_until_running("FAILED", cache="128", release="3", password="second")
    stack.node.skein("config", "rollback", "--wait=60s")
    stack.wait_until_running(cache="128")


def stop(stack: Stack) -> None:
    for web in stack.webs:
        web.stop()
    for network in ((), ("--isolate",)):
        for role in ((), ("--follow-settings",), ("--port=8000",)):
            web = stack.run("stopped", *network, *role)
            web.wait_for("started {")
            processes = descendants(web.pid)
            web.stop()
            check(web.output().endswith("cleaned up\n"), f"its clean-up was cut short: {web.output()}{web.log()}")
            check_equal("what is left running", list(filter(is_running, processes)), [])
            passed(f"`npm start` stops cleanly with {[*network, *role]}")


def main() -> None:
    with sandbox(isolated=True) as box:
        stack = Stack(box)
        for step in (deploy, restart_redis, rotate_password, change_value, crash_late, reboot, stop):
            print(f"-- {step.__name__}", flush=True)
            step(stack)


if __name__ == "__main__":
    main()
