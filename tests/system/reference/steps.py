"""What happens to the deployment while the clients run."""

import contextlib
import http.client
import shutil
import time
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

from clients import PLACES, SERVERS, TIMEOUT_SECONDS
from deployment import Deployment
from harness.checks import check, check_equal, until
from judge import Judge
from observations import patroni

Step = Callable[[Deployment, Judge], None]


def one_round(spared: Collection[str] = ()) -> dict[str, Step]:
    """The steps in their order. None of them stops the node of a `spared` place."""
    servers = [it for it in SERVERS if it not in spared]
    return {
        **{f"restart-{it}": partial(restart, place=it) for it in PLACES if it not in spared},
        "kill-leader": partial(kill_leader, candidates=servers),
        "replace-server": partial(replace_server, candidates=servers),
        "rotate-ca": rotate_ca,
        "roll-out": roll_out,
        **({} if spared else {"restore": restore}),
    }


def run(steps: dict[str, Step], deployment: Deployment, judge: Judge) -> None:
    for name, step in steps.items():
        with judge.step(name):
            step(deployment, judge)


def set_up(deployment: Deployment, judge: Judge) -> None:
    """Requests count from the moment at which every client has succeeded once."""
    for place in PLACES:
        judge.begin_outage(place)
    deployment.set_up()
    until("every client succeeds", lambda: all(it.has_succeeded(since=0) for it in deployment.clients.all()))
    for place in PLACES:
        judge.end_outage(place)
    for error in patroni(deployment):
        judge.report("patroni", error)


def restart(deployment: Deployment, judge: Judge, place: str) -> None:
    """As `systemctl restart skein` does. The sockets stay open, so no request is excused."""
    judge.accept_error_rates()
    node = deployment.nodes[place]
    with contextlib.ExitStack() as idle_clients:
        # Browsers leave connections open. With this many, each worker is likely to have one.
        for _ in range(8):
            connection = http.client.HTTPConnection(node.ip, timeout=TIMEOUT_SECONDS)
            idle_clients.callback(connection.close)
            connection.request("GET", "/", headers={"host": "shop.internal"})
            connection.getresponse().read()
        check_equal(f"{node.name}'s exit code", node.stop(), 0)
    node.start().wait_until_ready()


def kill_leader(deployment: Deployment, judge: Judge, candidates: list[str]) -> None:
    """The leader's machine loses power, so that no peer gets a reset, and boots again."""
    if (place := deployment.leader()) not in candidates:
        place = candidates[0]
        deployment.operate("member", "move-leader", deployment.nodes[place].name)
    machine = deployment.nodes[place].host
    judge.begin_outage(place)
    machine.disconnect()
    deployment.crash(place)
    judge.wait_until_blamed(place)
    judge.wait_for_progress()
    machine.connect()
    deployment.boot(place)
    judge.end_outage(place)


def replace_server(deployment: Deployment, judge: Judge, candidates: list[str]) -> None:
    """A follower crashes for good. Its removal also rotates the CA, the gossip key and the data key."""
    leader = deployment.leader()
    place = next(it for it in reversed(candidates) if it != leader)
    judge.begin_outage(place)
    deployment.crash(place)
    judge.wait_until_blamed(place)
    deployment.operate("member", "remove", deployment.nodes[place].name)
    judge.wait_for_progress()
    deployment.replace_machine(place)
    deployment.join(place)
    judge.end_outage(place)
    _rehearse_scheduled_restore(deployment, judge, place)


def rotate_ca(deployment: Deployment, _judge: Judge) -> None:
    """The store's clients keep the root from before the rotation, which must still work."""

    def roots() -> set[str]:
        return {it["fingerprint"] for it in deployment.laptop.json("ca", "status")["roots"]}

    def certificates() -> set[bytes]:
        files = [it.data_dir / "credentials" / name for it in nodes for name in ("cert.pem", "services.pem")]
        return {it.read_bytes() for it in files}

    nodes = deployment.nodes.values()
    deployment.export_ca()
    old_roots, old_certificates = roots(), certificates()
    deployment.operate("ca", "rotate", "--now", "--wait")
    until("the old root is dropped", lambda: not roots() & old_roots)
    until("every node has new certificates", lambda: not certificates() & old_certificates)


def roll_out(deployment: Deployment, _judge: Judge) -> None:
    file = deployment.laptop.home / "config/edge.yaml"
    file.write_text(file.read_text().replace(f"release-{deployment.release}", f"release-{deployment.release + 1}"))
    deployment.release += 1
    deployment.apply("--rollout")
    _wait_for_release(deployment)


def restore(deployment: Deployment, judge: Judge) -> None:
    """All servers crash and lose their disks. The agent keeps serving, and follows the restored mesh."""
    laptop, (first, *others) = deployment.laptop, SERVERS
    backup = laptop.home / "backup.skein"
    passphrase = f"--passphrase-file={laptop.write('passphrase', 'the reference backup')}"
    backup_started = time.monotonic()
    deployment.operate("snapshot", "save", backup, "--force", "--with-keys", passphrase)
    for place in SERVERS:
        judge.begin_outage(place)
    for place in SERVERS:
        deployment.crash(place)
    for place in SERVERS:
        shutil.rmtree(deployment.nodes[place].data_dir)
    judge.wait_for_progress()
    for command in ("status", "doctor"):
        check(laptop.attempt("skein", command, "--timeout=1s").returncode, f"{command} succeeds without any server")
    node = deployment.nodes[first]
    node.host.skein("snapshot", "restore", backup, f"--data-dir={node.data_dir}", passphrase)
    judge.give_up_orders(since=backup_started)
    deployment.boot(first)
    judge.end_outage(first)
    for place in others:
        deployment.join(place)
        judge.end_outage(place)
    _wait_for_release(deployment)


def _rehearse_scheduled_restore(deployment: Deployment, judge: Judge, place: str) -> None:
    """Restores the next scheduled snapshot into a spare directory, with the keys that were copied at set-up."""
    machine = deployment.nodes[place].host

    def snapshots() -> set[Path]:
        return set(machine.home.glob("snapshots/[!.]*.skein"))

    earlier = snapshots()
    snapshot = max(until("a snapshot is saved", lambda: snapshots() - earlier))
    keys = deployment.laptop.home / "data-keys"
    done = machine.attempt("skein", "snapshot", "restore", snapshot, "--data-dir=rehearsal", f"--data-key-file={keys}")
    if done.returncode != 0:
        judge.report("scheduled-snapshot", done.stderr.strip())
    shutil.rmtree(machine.home / "rehearsal", ignore_errors=True)


def _wait_for_release(deployment: Deployment) -> None:
    since, release = time.monotonic(), f"release-{deployment.release}"

    def is_served() -> bool:
        latest = [it.outcomes[-1] for it in deployment.clients.all() if it.kind == "page"]
        return all(it.started > since and it.result == release for it in latest)

    until(f"every node serves {release}", is_served)
