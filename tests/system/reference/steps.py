"""What happens to the deployment while the clients run."""

import contextlib
import http.client
import json
import shutil
import time
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

import access
import greedy
import key_history
import keys
import portal
import proposals
import settings
from clients import AGENT, PLACES, SERVERS, TIMEOUT_SECONDS
from deployment import INSTANCES, Deployment
from harness.checks import Fatal, check, check_equal, eventually, until
from judge import Judge
from observations import patroni

Step = Callable[[Deployment, Judge], None]


def one_round(spared: Collection[str] = ()) -> dict[str, Step]:
    """The steps in their order. None of them stops the node of a `spared` place."""
    servers = [it for it in SERVERS if it not in spared]
    return {
        **{f"restart-{it}": partial(restart, place=it) for it in PLACES if it not in spared},
        "revert": partial(revert, place=servers[-1]),
        "stall-disks": stall_disks,
        "kill-leader": partial(kill_leader, candidates=servers),
        **{f"replace-{it}": partial(replace_server, place=it) for it in servers},
        "rotate-ca": rotate_ca,
        "roll-out": roll_out,
        "settings": change_settings,
        "bad-deploy": bad_deploy,
        **({} if spared else {"greedy-clients": greedy_clients, "restore": restore}),
    }


def run(steps: dict[str, Step], deployment: Deployment, judge: Judge) -> None:
    for name, step in steps.items():
        has_failover = name.startswith(("restart-", "kill-leader"))
        with judge.step(name), keys.writing_exactly_once(deployment) if has_failover else contextlib.nullcontext():
            step(deployment, judge)
        _check_portal(deployment)
        access.check_sample(deployment)


def set_up(deployment: Deployment, judge: Judge) -> None:
    """Requests count from the moment at which every client has succeeded once."""
    for place in PLACES:
        judge.begin_outage(place)
    deployment.set_up()
    keys.start_rendering(deployment)
    keys.start_following(deployment)
    key_history.write_and_delete(deployment)
    until("every client succeeds", lambda: all(it.has_succeeded(since=0) for it in deployment.clients.all()))
    for place in PLACES:
        judge.end_outage(place)
    _check_access(deployment, judge)


def restart(deployment: Deployment, judge: Judge, place: str) -> None:
    """As `systemctl restart skein` does. The sockets stay open, so no request is excused."""
    judge.accept_error_rates()
    node = deployment.nodes[place]
    only_here = [name for name, (places, *_) in INSTANCES.items() if places == (place,)]
    _ask_whether_it_can_stop(deployment, place, obstacles=only_here)
    with contextlib.ExitStack() as idle_clients:
        # Browsers leave connections open. With this many, each worker is likely to have one.
        for _ in range(8):
            connection = http.client.HTTPConnection(node.ip, timeout=TIMEOUT_SECONDS)
            idle_clients.callback(connection.close)
            connection.request("GET", "/", headers={"host": "shop.internal"})
            connection.getresponse().read()
        check_equal(f"{node.name}'s exit code", node.stop(), 0)
    node.start().wait_until_ready()


def revert(deployment: Deployment, judge: Judge, place: str) -> None:
    """A server starts on an earlier copy of its data directory. It is reported, and catches up."""
    judge.accept_error_rates()
    node = deployment.nodes[place]
    node.stop()
    node.host.run("cp", "-a", node.data_dir, "copy")
    node.start().wait_until_ready()
    # It learns the tolerance from probes, which also tell the others of this start.
    status = partial(deployment.laptop.json, "status", f"--endpoints={node.address('client')}")
    until(f"{node.name} has been seen again", lambda: status()["failure_tolerance"] == 1)
    node.stop()
    shutil.rmtree(node.data_dir)
    node.host.run("mv", "copy", node.data_dir)
    node.start().wait_until_ready()
    report = "it has caught up, and a restart clears this report"
    eventually("doctor reports the revert", lambda: report in deployment.laptop.attempt("skein", "doctor").stdout)
    node.restart()
    judge.accept_error_rates()


def stall_disks(deployment: Deployment, judge: Judge) -> None:
    """The servers' shared storage holds every fsync for 3 s."""
    judge.accept_error_rates()
    term = deployment.laptop.json("members")["term"]
    with deployment.shared_disk.hung():
        time.sleep(3)
    judge.wait_for_progress()
    check_equal("the term after the stall", deployment.laptop.json("members")["term"], term)


def kill_leader(deployment: Deployment, judge: Judge, candidates: list[str]) -> None:
    """The leader's machine and the warehouse lose power, so that no peer gets a reset, and boot again.

    The warehouse returns at another address.
    """
    if (place := deployment.leader()) not in candidates:
        place = candidates[0]
        deployment.operate("member", "move-leader", deployment.nodes[place].name)
    machine = deployment.nodes[place].host
    judge.begin_outage(place)
    machine.disconnect()
    deployment.warehouse.power_off()
    deployment.crash(place)
    judge.wait_until_blamed(place)
    _ask_whether_it_can_stop(deployment, next(it for it in SERVERS if it != place), obstacles=["quorum"])
    judge.wait_for_progress()
    machine.connect()
    deployment.boot_warehouse()
    booted = time.monotonic()
    deployment.boot(place)
    judge.end_outage(place)

    def is_used_again() -> bool:
        clients = [it for it in deployment.clients.all() if it.kind == "stock"]
        return all(any(it.result and it.started > booted for it in client.outcomes) for client in clients)

    eventually("every node uses the warehouse again", is_used_again)
    key_history.check_and_restore(deployment)


def replace_server(deployment: Deployment, judge: Judge, place: str) -> None:
    """A server crashes for good. Its removal also rotates the CA, the gossip key and the data key."""
    starts = settings.starts(deployment)[AGENT]
    judge.begin_outage(place)
    deployment.crash(place)
    judge.wait_until_blamed(place)
    deployment.operate("member", "remove", deployment.nodes[place].name)
    judge.wait_for_progress()
    deployment.replace_machine(place)
    deployment.join(place)
    judge.end_outage(place)
    _release(deployment, "--wait")
    check_equal("the starts of api on the agent, after a new data key", settings.starts(deployment)[AGENT], starts)


def rotate_ca(deployment: Deployment, _judge: Judge) -> None:
    def roots() -> set[str]:
        return {it["fingerprint"] for it in deployment.laptop.json("ca", "status")["roots"]}

    def certificates() -> set[bytes]:
        files = [it.data_dir / "credentials" / name for it in nodes for name in ("cert.pem", "services.pem")]
        return {it.read_bytes() for it in files}

    nodes = deployment.nodes.values()
    old_roots, old_certificates = roots(), certificates()
    deployment.operate("ca", "rotate", "--now", "--wait")
    until("the old root is dropped", lambda: not roots() & old_roots)
    until("every node has new certificates", lambda: not certificates() & old_certificates)


def roll_out(deployment: Deployment, _judge: Judge) -> None:
    started = time.time()
    proposals.check_impact(deployment)
    _release(deployment, "--rollout")
    proposals.check_team(deployment)
    portal.check_access_log(deployment.nodes.values())
    _wait_for_refresh(deployment, since=started)


def change_settings(deployment: Deployment, _judge: Judge) -> None:
    settings.roll_out_good_change(deployment)
    settings.roll_out_crash(deployment)
    settings.restart_instances(deployment)
    settings.check_secret(deployment)


def bad_deploy(deployment: Deployment, judge: Judge) -> None:
    judge.accept_error_rates()
    settings.deploy_bad_release(deployment)
    # Until a restart has passed, `doctor` reports the instance that has returned.
    settings.restart_instances(deployment)


def greedy_clients(deployment: Deployment, judge: Judge) -> None:
    """Logins work beside a client with a wrong password, and a deploy works in a full store."""
    with greedy.wrong_password(deployment):
        _check_access(deployment, judge)
    judge.accept_full_store()
    with greedy.full_store(deployment):
        _apply_release(deployment, "--wait")
        _wait_for_release(deployment)
        settings.restart_instances(deployment)
    # The key history has made space for keys.
    key_history.write_and_delete(deployment)


def restore(deployment: Deployment, judge: Judge) -> None:
    """All servers are lost, and restored on other machines. The agent keeps serving, and follows by itself."""
    laptop, (first, *others) = deployment.laptop, SERVERS
    backup_started = time.monotonic()
    backup = _fetch_scheduled_snapshot(deployment)
    lost_token = keys.fencing_token(deployment)
    agent = deployment.nodes[AGENT].process
    logged = len(agent.log())
    for place in SERVERS:
        judge.begin_outage(place)
    for place in SERVERS:
        deployment.crash(place)
    judge.wait_for_progress()
    for command in ("status", "doctor"):
        check(laptop.attempt("skein", command, "--timeout=1s").returncode, f"{command} succeeds without any server")
    for place in SERVERS:
        line = f"peer is down peer={deployment.nodes[place].name} "
        until(f"the agent logs `{line}`", lambda line=line: line in agent.log()[logged:])
        deployment.replace_machine(place)
    node, key = deployment.nodes[first], laptop.home / "recovery.key"
    command = ("snapshot", "restore", backup, f"--data-dir={node.data_dir}", f"--recovery-key-file={key}")
    undecided = node.host.attempt("skein", *command)
    check(undecided.returncode == 3 and "--take-over" in undecided.stderr, "a restore takes the agent without a flag")
    report = node.host.json(*command, "--take-over")
    judge.give_up_orders(since=backup_started)
    restored = time.time()
    deployment.boot(first, "init")
    judge.end_outage(first)
    for place in others:
        deployment.join(place)
        judge.end_outage(place)
    _wait_for_release(deployment)
    check(lost_token < report["new_revision"] < keys.fencing_token(deployment), "a fencing token can be reused")
    # This needs the ACME account and the TSIG key from the snapshot.
    deployment.operate("cert", "renew", "*.example.com")
    _release(deployment, "--wait")
    _check_access(deployment, judge)
    key_history.check_and_restore(deployment)
    _wait_for_refresh(deployment, since=restored)


def _fetch_scheduled_snapshot(deployment: Deployment) -> Path:
    """Copies a snapshot that has every write until now to the laptop."""
    laptop, server = deployment.laptop, deployment.mesh.server()
    revision = laptop.json("get", "/shop/", "--prefix", "--timeout=60s")["revision"]
    copy = laptop.home / "backup.skein"

    def is_recent() -> bool:
        snapshots = list(server.host.home.glob("snapshots/[!.]*.skein"))
        check(snapshots, "there is none")
        shutil.copy(max(snapshots), copy)
        return laptop.json("snapshot", "status", copy)["revision"] >= revision

    until(f"a scheduled snapshot has revision {revision}", is_recent)
    return copy


def _ask_whether_it_can_stop(deployment: Deployment, place: str, obstacles: list[str]) -> None:
    name = deployment.nodes[place].name

    def is_right() -> bool:
        done = deployment.laptop.attempt("skein", "doctor", f"--can-stop={name}", "-o", "json")
        output = done.stdout + done.stderr
        if obstacles and done.returncode == 0:
            raise Fatal(f"doctor lets {name} stop despite {obstacles}: {output}")
        check(done.returncode == int(bool(obstacles)) and '"findings"' in done.stdout, output)
        failures = [it for it in json.loads(done.stdout)["findings"] if it["outcome"] == "failure"]
        for obstacle in obstacles:
            check(any(it["check"] == obstacle or f"default/{obstacle}" in it["message"] for it in failures), output)
        return True

    verdict = f"is needed for {', '.join(obstacles)}" if obstacles else "can stop"
    eventually(f"doctor reports that {name} {verdict}", is_right)


def _check_access(deployment: Deployment, judge: Judge) -> None:
    for error in patroni(deployment):
        judge.report("patroni", error)
    access.check_monitor(deployment)
    access.check_forward(deployment)
    access.check_audit_log(deployment)


def _check_portal(deployment: Deployment) -> None:
    deployment.portal.check_resumption(deployment.nodes[AGENT], deployment.mesh.servers)
    deployment.portal.check_defaults(deployment.mesh.nodes)
    until("every node serves HTTP/3", lambda: all(it.get("protocol") == "h3" for it in _sessions(deployment)))


def _wait_for_refresh(deployment: Deployment, since: float) -> None:
    eventually("the session is refreshed", lambda: all(it.get("refreshed", 0) > since for it in _sessions(deployment)))


def _sessions(deployment: Deployment) -> list[dict]:
    return [it.outcomes[-1].result or {} for it in deployment.clients.all() if it.kind == "signed-in"]


def _apply_release(deployment: Deployment, how: str) -> None:
    file = deployment.laptop.home / "config/edge.yaml"
    file.write_text(file.read_text().replace(f"release-{deployment.release}", f"release-{deployment.release + 1}"))
    deployment.release += 1
    deployment.apply(how)


def _release(deployment: Deployment, how: str) -> None:
    _apply_release(deployment, how)
    keys.publish_release(deployment)
    keys.share_between_workers(deployment)
    _wait_for_release(deployment)


def _wait_for_release(deployment: Deployment) -> None:
    since, release = time.monotonic(), f"release-{deployment.release}"

    def is_served() -> bool:
        latest = [it.outcomes[-1] for it in deployment.clients.all() if it.kind == "page"]
        return all(it.started > since and it.result == release for it in latest)

    until(f"every node serves {release}", is_served)
