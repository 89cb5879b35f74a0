#!/usr/bin/env python3
# tier: long
# area: store proxy
# summary: One mesh replaces etcd and HAProxy through a Patroni switchover, and probes Redis and memcached
# needs: root ip unshare nsenter initdb=conda:postgresql redis-server redis-cli
# needs: envoy memcached=apt:libevent-2.1-7,apt:libsasl2-2,deb:memcached
# needs: patroni=pip:patroni[etcd3]==4.1.* python:psycopg2=pip:psycopg2-binary==2.*
# takes: 2m
# timeout: 20m
"""Follows docs/traffic/databases.md with three servers, an agent and three database machines.

No write may reach a PostgreSQL replica: not in a switchover, not while a node starts, and not without a primary.
"""

import itertools
import os
import secrets
import signal
import socket
import threading
from contextlib import closing
from functools import partial

import psycopg2
from harness.checks import Failure, check, check_equal, confirm, eventually, passed, until
from harness.envoy import start_envoy
from harness.hosts import Host
from harness.machines import Bridge, Machine
from harness.manual import code_blocks
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox
from harness.traffic import Traffic
from patroni import has_members, start_patroni

WRITES, READS, REDIS, MEMCACHED = 5000, 5001, 6380, 11212
LEADER, REPLICA = "Leader running", "Replica streaming"


def query(node: Node, port: int, statement: str) -> set[object]:
    try:
        with closing(psycopg2.connect(host=node.ip, port=port, user="postgres", connect_timeout=30)) as connection:
            with connection, connection.cursor() as cursor:
                cursor.execute(statement)
                return {row[0] for row in cursor} if cursor.description else set()
    except psycopg2.Error as error:
        raise Failure(str(error)) from error


def reaches(mesh: Mesh, port: int, *machines: Machine) -> bool:
    found = {it for node in mesh.nodes * 3 for it in query(node, port, "select host(inet_server_addr())")}
    return found == {it.address for it in machines}


def metric(node: Node, name: str, label: str) -> float:
    lines = node.admin("/metrics").text.splitlines()
    return sum(float(it.split()[-1]) for it in lines if it.startswith(name) and label in it)


def open_sessions(hosts: list[Host], port: int, request: bytes, response: bytes) -> list[socket.socket]:
    def open_one(host: Host) -> socket.socket:
        session = socket.create_connection((host.address, port), timeout=60)
        session.sendall(request)
        check_equal("the response", session.recv(1024), response)
        return session

    return [until(f"{host.name} serves port {port}", partial(open_one, host)) for host in hosts]


def is_reset(session: socket.socket) -> bool:
    with session:
        try:
            session.recv(1)
        except ConnectionResetError:
            return True
    return False


def reap_postmaster(machine: Machine) -> None:
    """This check is its init process, and Patroni would wait for the zombie forever."""
    pid = int((machine.home / "postgres/postmaster.pid").read_text().split()[0])
    threading.Thread(target=os.waitpid, args=[pid, 0], daemon=True).start()


def check_memcached(mesh: Mesh, machine: Machine, config: str) -> None:
    """Runs first, so that the probe counters show which node has only gossip to go by."""
    server = machine.start("memcached", "memcached", "--user=root", f"--listen={machine.address}")
    until("memcached listens", lambda: socket.create_connection((machine.address, 11211))).close()
    mesh.server().apply(config, "--wait=60s")
    eventually(
        "three of four nodes probe memcached with success",
        lambda: sum(metric(it, "skein_probe_probes_total", "Success") > 1 for it in mesh.nodes) == 3,
    )
    sessions = open_sessions([it.host for it in mesh.nodes], MEMCACHED, b"get a\r\n", b"END\r\n")
    server.send_signal(signal.SIGSTOP)
    confirm(all(map(is_reset, sessions)), "all four close their sessions when it hangs")
    for node in mesh.nodes:
        check_equal("closed sessions", metric(node, "cluster_upstream_cx_closed_unhealthy_total", "memcached"), 1)
    server.kill()


def check_redis(mesh: Mesh, machines: list[Machine], config: str, password: str) -> None:
    first, second, third = machines
    for machine in machines:
        settings = f"protected-mode no\nrepl-diskless-sync-delay 0\nuser probe on >{password} +info\n"
        settings += "" if machine is first else f"replicaof {first.address} 6379\n"
        machine.start("redis", "redis-server", machine.write("redis.conf", settings))
    mesh.server().apply(config, "--wait=60s")
    start_envoy(third, "envoy", third.write("envoy.yaml", mesh.server().skein("export", "envoy")))
    proxies = [third, *(it.host for it in mesh.nodes)]
    through_envoy, *sessions = open_sessions(proxies, REDIS, b"SET a 1\r\n", b"+OK\r\n")
    until("Redis replicates", lambda: second.run("redis-cli", "-h", second.address, "get", "a").strip() == "1")
    first.run("redis-cli", "-h", first.address, "replicaof", second.address, 6379)
    confirm(all(map(is_reset, sessions)), "every node closes its session with the demoted Redis")
    confirm(through_envoy.recv(1) == b"", "so does an Envoy that runs the exported config")
    second.run("redis-cli", "-h", second.address, "replicaof", "no", "one")
    open_sessions(proxies, REDIS, b"SET a 2\r\n", b"+OK\r\n")
    passed("every node writes to the promoted Redis")
    shown = mesh.server().skein("explain", f"tcp://{mesh.server().ip}:{REDIS}") + mesh.server().process.log()
    confirm("step 2: " in shown and password not in shown, "the log names the failed step, and not the password")


def check_rollouts(mesh: Mesh, config: str) -> None:
    server = mesh.server()
    server.apply("{ kind: RolloutPolicy, stages: [{ count: 1 }], bake: 15s, min_requests: 0 }")
    server.apply(config.replace("GET /primary", "GET /health").replace(': "primary"', ":"), "--wait=60s")
    until("all pass", lambda: all(metric(it, "cluster_membership_healthy", "primary") == 3 for it in mesh.nodes))
    server.apply(config, "--rollout")
    passed("a roll-out accepts a probe that the replicas fail")
    wrong = server.host.attempt("skein", "apply", "-f", "-", "--rollout", stdin=config.replace("8008", "8009"))
    check(wrong.returncode and "revert" in wrong.stdout + wrong.stderr, f"a wrong port was not reverted: {wrong}")
    passed("a roll-out reverts a probe that all fail")
    mesh.wait_until_synced()
    opened = config.replace("fail_closed: true", "fail_closed: false")
    wrong = server.host.attempt("skein", "apply", "-f", "-", "--rollout", stdin=opened)
    check(wrong.returncode and "the health settings" in wrong.stdout + wrong.stderr, f"not reverted: {wrong}")
    passed("a roll-out reverts a change that lets the replicas in")
    mesh.wait_until_synced()


def check_switchover(mesh: Mesh, machines: list[Machine]) -> None:
    (db1, db2, db3), numbers = machines, itertools.count()
    eventually("writes reach db1", lambda: reaches(mesh, WRITES, db1))
    eventually("reads reach db2 and db3", lambda: reaches(mesh, READS, db2, db3))
    query(mesh.server(), WRITES, "create table orders (number integer)")

    def insert(node: Node) -> set[object]:
        return query(node, WRITES, f"insert into orders values ({next(numbers)}) returning number")

    def wait_for_writes(event: str) -> None:
        for it in writers:
            it.wait_for_successes(5)
        passed(f"every node accepts writes {event}")

    writers = [Traffic(f"writes through {it.name}", partial(insert, it), 0.1) for it in mesh.nodes]
    wait_for_writes("at first")
    reap_postmaster(db1)
    db1.run("patronictl", "-c", "patroni.yaml", "switchover", "--candidate=db2", "--force")
    eventually("db2 leads", lambda: has_members(db2, db1=REPLICA, db2=LEADER, db3=REPLICA))
    eventually("writes reach db2", lambda: reaches(mesh, WRITES, db2))
    eventually("reads reach db1 and db3", lambda: reaches(mesh, READS, db1, db3))
    for node in mesh.leader(), mesh.agents[0]:
        node.restart(signal.SIGKILL)
        wait_for_writes(f"after {node.name} was killed")
    acknowledged = {number for writer in writers for it in writer.successes() for number in it.result}
    confirm(acknowledged <= query(mesh.server(), WRITES, "select number from orders"), "no write is lost")

    # Only replicas are left until the lock expires, and one node has to start in that time.
    db2.power_off()
    mesh.agents[0].restart(signal.SIGKILL)
    wait_for_writes("after the primary lost power")
    for writer in writers:
        writer.stop()
    misrouted = [it for writer in writers for it in writer.errors() if "read-only" in it]
    check_equal("the writes that reached a replica", misrouted, [])
    passed(f"none of {next(numbers)} writes reached a replica")


def run(box: Sandbox) -> None:
    bridge, password = Bridge(box), f"p{secrets.token_hex()}"
    *servers, agent = (Node(Machine(bridge, number), "--workers=1", "--public-metrics") for number in (1, 2, 3, 4))
    mesh = Mesh(servers, [agent]).init()
    machines = [Machine(bridge, 10 + n, f"db{n}") for n in (1, 2, 3)]
    addresses = {f"10.0.0.{n}": it.address for n, it in enumerate(machines, 11)}
    postgres, redis, memcached = code_blocks("traffic/databases.md", addresses | {"PASSWORD": password})
    check_memcached(mesh, machines[0], memcached)
    check_redis(mesh, machines, redis, password)

    examples = {f"m{n}:2379": it for n, it in enumerate(mesh.addresses("client"), 1)}
    user, store = code_blocks("store/patroni.md", examples | {"/etc/patroni": box.home, "PASSWORD": password})
    box.skein("login", mesh.server().token("admin"))
    box.write("patroni.password", f"{password}\n")
    box.run("sh", "-ec", user)
    members = {}
    for machine in machines:
        members[machine.name] = REPLICA if members else LEADER
        start_patroni(machine, store)
        eventually(f"{machine.name} has joined", lambda: has_members(machines[0], **members))
    check_rollouts(mesh, postgres)
    check_switchover(mesh, machines)


if __name__ == "__main__":
    with sandbox(isolated=True) as box:
        run(box)
