#!/usr/bin/env python3
# tier: long
# area: store
# summary: Patroni and PostgreSQL on a mesh made by init, through failures of the mesh's leader and of the primary
# needs: root ip unshare nsenter initdb=conda:postgresql
# needs: patroni=pip:patroni[etcd3]==4.1.* python:psycopg2=pip:psycopg2-binary==2.*
# takes: 2m
"""Follows docs/store/patroni.md with three servers and two database machines, at Patroni's default timeouts.

The primary must keep its lock and accept every write while the mesh loses its leader. When the primary itself fails,
the replica must take over.
"""

import itertools
import json
import secrets
import shutil
import time
from contextlib import closing
from pathlib import Path

import psycopg2
from harness.checks import Failure, check_equal, confirm, eventually, until
from harness.machines import Bridge, Machine
from harness.manual import code_blocks
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox
from harness.traffic import Traffic

LOCK_TTL_SECONDS = 30
CONFIG = """
scope: shop
name: {name}
restapi: {{ listen: "{address}:8008", connect_address: "{address}:8008" }}
watchdog: {{ mode: "off" }}
bootstrap: {{ dcs: {{}} }}
postgresql:
  listen: {address}:5432
  connect_address: {address}:5432
  bin_dir: {programs}
  data_dir: {home}/postgres
  authentication: {{ superuser: {{ username: postgres }}, replication: {{ username: replicator }} }}
  pg_hba: [host all all samenet trust, host replication all samenet trust]
  parameters: {{ unix_socket_directories: "{home}", dynamic_shared_memory_type: mmap }}
"""


def start_patroni(machine: Machine, store_config: str) -> None:
    programs = Path(shutil.which("initdb")).resolve().parent
    config = CONFIG.format(name=machine.name, address=machine.address, home=machine.home, programs=programs)
    # PostgreSQL refuses to run as root. Its shared memory ends with the IPC namespace, even after a kill.
    unprivileged = ["unshare", "--ipc", "--map-user=65534", "--map-group=65534"]
    machine.start("patroni", *unprivileged, "patroni", machine.write("patroni.yaml", config + store_config))


def query(machine: Machine, statement: str) -> set[int]:
    try:
        with closing(psycopg2.connect(host=machine.address, user="postgres", connect_timeout=30)) as connection:
            with connection, connection.cursor() as cursor:
                cursor.execute(statement)
                return {row[0] for row in cursor} if cursor.description else set()
    except psycopg2.Error as error:
        raise Failure(str(error)) from error


def has_members(machine: Machine, **expected: str) -> bool:
    members = json.loads(machine.run("patronictl", "-c", "patroni.yaml", "list", "--format=json"))
    check_equal("the members", {it["Member"]: f"{it['Role']} {it['State']}" for it in members}, expected)
    return True


def run(box: Sandbox) -> None:
    bridge, password, numbers = Bridge(box), f"p{secrets.token_hex()}", itertools.count()
    mesh = Mesh([Node(Machine(bridge, number), "--workers=1") for number in (1, 2, 3)]).init()
    examples = {f"m{n}:2379": it for n, it in enumerate(mesh.addresses("client"), 1)}
    user, config = code_blocks("store/patroni.md", examples | {"/etc/patroni": box.home, "PASSWORD": password})
    box.skein("login", mesh.server().token("admin"))
    box.write("patroni.password", f"{password}\n")
    box.run("sh", "-ec", user)

    def insert(machine: Machine) -> set[int]:
        return query(machine, f"insert into orders values ({next(numbers)}) returning number")

    def lock() -> list[object]:
        """The key with its revisions and its lease."""
        return until("the lock is read", lambda: mesh.server().json("get", "/service/shop/leader")["rows"])

    primary, replica = Machine(bridge, 11, "db1"), Machine(bridge, 12, "db2")
    start_patroni(primary, config)
    eventually("db1 leads", lambda: has_members(primary, db1="Leader running"))
    start_patroni(replica, config)
    eventually("db2 replicates", lambda: has_members(primary, db1="Leader running", db2="Replica streaming"))
    query(primary, "create table orders (number integer)")
    writes, first_lock = Traffic("writes to the primary", lambda: insert(primary), 0.2), lock()

    # Patroni picks a server at random, so each takes its turn as the leader that fails.
    for server in mesh.servers:
        if mesh.leader() is not server:
            box.skein("member", "move-leader", server.name, "--timeout=60s")
        server.host.power_off()
        mesh.leader()
        # Only a lock that is renewed outlives its TTL.
        time.sleep(LOCK_TTL_SECONDS + 2)
        confirm(lock() == first_lock, f"db1 keeps its lock after the leader {server.name} lost power")
        server.host.connect()
        server.start().wait_until_ready()
        until("a voter may fail again", lambda: box.json("status")["failure_tolerance"] == 1)
    writes.finish()

    acknowledged = {number for it in writes.successes() for number in it.result}
    eventually("db2 has every write", lambda: query(replica, "select number from orders") == acknowledged)
    primary.power_off()
    eventually("db2 accepts writes after db1 lost power", lambda: insert(replica))
    eventually("db2 leads", lambda: has_members(replica, db2="Leader running"))


if __name__ == "__main__":
    with sandbox(isolated=True) as box:
        run(box)
