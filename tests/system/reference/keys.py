"""An application's keys: a job changes one under a lock, and a rendered file follows it."""

import contextlib
import json
from collections.abc import Iterator

from clients import AGENT, SERVERS
from deployment import Deployment
from harness.checks import check_equal, eventually
from harness.followers import start_follower, wait_for_config
from harness.traffic import Traffic

KEY = "/shop/settings/release"
COUNTER = "/shop/counter"
TEMPLATE = f'{{{{ key("{KEY}", "none") }}}} on {{{{ service("api") | length }}}} instances'
JOB = f'skein put {KEY} "$0" --if-revision "$(skein get {KEY} --print-revision)"'


def start_rendering(deployment: Deployment) -> None:
    """The one process has to outlast every server, and its own certificate."""
    laptop = deployment.laptop
    deployment.operate("put", KEY, "none", "--if-absent")
    reload = ("cp", "release.conf", "release.loaded")
    template = laptop.write("release.j2", TEMPLATE)
    test = '--check=grep -q instances "$SKEIN_RENDER_FILE"'
    laptop.start("render", "skein", "render", template, "--to=release.conf", "--watch", test, "--", *reload)


def start_following(deployment: Deployment) -> None:
    """The manual's program follows the keys of `worker` over HTTP, and also has to outlast every server."""
    deployment.follower = start_follower(deployment.nodes[AGENT].host, "python", "worker")


@contextlib.contextmanager
def writing_exactly_once(deployment: Deployment) -> Iterator[None]:
    """Every `skein put` during the block must succeed, and raise the key's version by one."""
    deployment.operate("put", COUNTER, "value")
    before = _counter_version(deployment)
    puts = Traffic("runs of skein put", lambda: deployment.operate("put", COUNTER, "value"), pause_seconds=0.25)
    try:
        yield
    finally:
        puts.stop()
    check_equal("the errors of skein put", puts.errors(), [])
    check_equal("the number of applied puts", _counter_version(deployment) - before, len(puts.outcomes))


def _counter_version(deployment: Deployment) -> int:
    return json.loads(deployment.operate("get", COUNTER, "-o", "json"))["rows"][0]["version"]


def fencing_token(deployment: Deployment) -> int:
    command = ("lock", "/shop/lock", "--ttl=60s", "--", "printenv", "SKEIN_LOCK_TOKEN")
    return int(deployment.laptop.skein(*command, env={"SKEIN_TIMEOUT": "60s"}))


def publish_release(deployment: Deployment) -> None:
    laptop, release = deployment.laptop, deployment.release
    laptop.skein("lock", "/shop/lock", "--ttl=60s", "--", "sh", "-c", JOB, release, env={"SKEIN_TIMEOUT": "60s"})
    expected = f"{release} on {len(deployment.nodes)} instances"
    eventually("the rendered file has the release", lambda: (laptop.home / "release.loaded").read_text() == expected)


def share_between_workers(deployment: Deployment) -> None:
    """The service writes its own key on the agent, and reads it on a server, without credentials."""
    key, release = "/skein/keys/default/worker/release", str(deployment.release)
    etcdctl = ("run", "worker", "--", "etcdctl", "--command-timeout=30s", "--dial-timeout=30s")
    writer, reader = (deployment.nodes[it].host for it in (AGENT, SERVERS[0]))
    eventually("a worker writes its key", lambda: writer.skein(*etcdctl, "put", key, release))
    check_equal("the worker's key", reader.skein(*etcdctl, "get", key).split(), [key, release])
    wait_for_config(deployment.follower, {"release": release})
    _confirm_delivery(deployment)


def _confirm_delivery(deployment: Deployment) -> None:
    """The operator can see that the follower has the release, and its node keeps a copy."""
    node = deployment.nodes[AGENT]
    file = deployment.laptop.write("worker-keys.yaml", f"release: {deployment.release}")
    deployment.operate("kv", "apply", "-f", file, "--prefix=/skein/keys/default/worker/", "--wait=60s")

    def followers() -> list[tuple[str, str]]:
        (service,) = json.loads(deployment.operate("services", "worker", "-o", "json"))["services"]
        return [(it["node"], it["state"]) for it in service["keys"]["instances"] if it["follows"]]

    eventually("the follower is listed as current", lambda: followers() == [(node.name, "current")])
    check_equal("the node has a copy of the keys", (node.data_dir / "keys/default.worker").exists(), True)
