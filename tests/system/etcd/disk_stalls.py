#!/usr/bin/env python3
# tier: long
# area: store
# summary: Stalled and slow disks delay writes, but depose no leader and lose no lock
# needs: cc etcdctl
# takes: 1m
# alone: a server that gets no CPU causes the elections that it looks for
"""Three secure servers and an agent. Each case yields its problems, and runs even if an earlier one has failed."""

import contextlib
import json
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from harness.checks import Failure, Fatal, check, passed, until
from harness.disks import Disk
from harness.hosts import Process
from harness.meshes import Mesh, loopback_nodes
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox

STALL_SECONDS = (2, 3, 4, 6)
SLOW_SYNC_SECONDS = 1.2
LOCK_TTL_SECONDS = 5
WRITE_PAUSE_SECONDS = 0.2
# An election or an expiry that a fault has caused shows within this time after its end.
AFTERMATH_SECONDS = 3
ELECTION_SECONDS = 30


class View(NamedTuple):
    """What one server knows of the leader."""

    member: int
    leader: int
    term: int


class Write(NamedTuple):
    seconds: float
    error: str


class Store:
    def __init__(self, box: Sandbox) -> None:
        self.box = box
        *self.servers, agent = loopback_nodes(box, 4)
        self.disks = {node: Disk(box, node.name) for node in self.servers}
        for node, disk in self.disks.items():
            disk.attach(node)
        self.mesh = Mesh(self.servers, [agent]).init()

    def etcdctl(self, node: Node, *arguments: str) -> list[str]:
        """The command line for a call to `node` alone."""
        files = node.data_dir / "credentials"
        flags = [f"--cacert={files}/ca.pem", f"--cert={files}/cert.pem", f"--key={files}/key.pem"]
        flags += [f"--endpoints=https://{node.address('client')}", "--command-timeout=10s"]
        return ["etcdctl", *flags, *arguments]

    def view(self, node: Node) -> View:
        status = json.loads(self.box.run(*self.etcdctl(node, "endpoint", "status", "-w", "json")))[0]["Status"]
        return View(status["header"]["member_id"], status.get("leader", 0), status["raftTerm"])

    def leader_among(self, nodes: list[Node]) -> Node | None:
        return next((node for node in nodes if (view := self.view(node)).leader == view.member), None)

    def write(self, node: Node) -> Write:
        started = time.monotonic()
        done = self.box.attempt(*self.etcdctl(node, "put", f"/writes/{node.name}", "value"))
        error = f"a write through {node.name} failed: {last_line(done.stderr)}" if done.returncode else ""
        return Write(time.monotonic() - started, error)

    @contextlib.contextmanager
    def light_writes(self, nodes: list[Node]) -> Iterator[list[Write]]:
        writes: list[Write] = []
        stop = threading.Event()

        def keep_writing(node: Node) -> None:
            while not stop.is_set():
                writes.append(self.write(node))
                stop.wait(WRITE_PAUSE_SECONDS)

        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(keep_writing, node) for node in nodes]
            try:
                yield writes
            finally:
                stop.set()
            for writer in writers:
                writer.result()

    def recover(self) -> tuple[Node, list[Node]]:
        """Undoes the previous case. Returns the leader and the followers."""
        for disk in self.disks.values():
            disk.delay(0)
        for node in self.servers:
            if not node.is_running():
                node.start().wait_until_ready()
        until("every server takes writes", lambda: not any(self.write(it).error for it in self.servers))
        until("all voters are healthy", lambda: all(it.json("status")["failure_tolerance"] for it in self.servers))
        leader = until("a server leads", lambda: self.leader_among(self.servers))
        return leader, [it for it in self.servers if it is not leader]

    def quorum_losses(self) -> dict[str, int]:
        return {node.name: node.process.log().count("quorum lost") for node in self.mesh.nodes}


def last_line(text: str) -> str:
    return text.strip().rpartition("\n")[2]


@contextlib.contextmanager
def locks(store: Store, prefix: str, nodes: dict[str, Node]) -> Iterator[dict[str, Process]]:
    """Holds a lock with each client through each node. Yields the holders by the lock's name."""
    holders: dict[str, Process] = {}
    try:
        for role, node in nodes.items():
            name = f"{prefix}-etcdctl-{role}"
            holders[name] = store.box.start(name, *store.etcdctl(node, "lock", f"--ttl={LOCK_TTL_SECONDS}", name))
            name = f"{prefix}-skein-{role}"
            flags = [*node.connection_flags(), f"--endpoints={node.address('client')}", f"--ttl={LOCK_TTL_SECONDS}s"]
            command = ["sh", "-c", 'echo "$SKEIN_LOCK_KEY"; exec sleep 600']
            holders[name] = store.box.start(name, "skein", "lock", name, *flags, "--", *command)
        for name, holder in holders.items():
            holder.wait_for(f"{name}/")
        yield holders
    finally:
        for holder in holders.values():
            holder.stop()


def shared_stall(store: Store, seconds: int) -> Iterator[str]:
    leader, (follower, _) = store.recover()
    prefix = f"lock{seconds}"
    with locks(store, prefix, {"leader": leader, "follower": follower}) as holders:
        term, losses = store.view(leader).term, store.quorum_losses()
        with store.light_writes([leader, follower]) as writes:
            with contextlib.ExitStack() as stalls:
                for disk in store.disks.values():
                    stalls.enter_context(disk.hung())
                time.sleep(seconds)
            time.sleep(AFTERMATH_SECONDS)
        keys = store.box.run(*store.etcdctl(leader, "get", "--prefix", "--keys-only", prefix))
        yield from (f"{name} was lost" for name, it in holders.items() if it.poll() is not None or name not in keys)
    if (latest := max(store.view(it).term for it in store.servers)) != term:
        yield f"the term rose from {term} to {latest}"
    yield from (f"{name} logged `quorum lost`" for name, count in store.quorum_losses().items() if count > losses[name])
    yield from sorted({it.error for it in writes if it.error})
    slowest = max(it.seconds for it in writes)
    print(f"the slowest of {len(writes)} writes took {slowest:.1f} s")
    if slowest < seconds / 2:
        yield "no write waited for the stall"


def succession(store: Store, followers: list[Node]) -> Iterator[str]:
    started = time.monotonic()
    successor = until("another server leads", lambda: store.leader_among(followers), ELECTION_SECONDS)
    print(f"{successor.name} leads after {time.monotonic() - started:.1f} s")
    if error := store.write(successor).error:
        yield error


def killed_leader(store: Store) -> Iterator[str]:
    leader, followers = store.recover()
    for disk in store.disks.values():
        disk.delay(SLOW_SYNC_SECONDS)
    # Every server has then seen the new latency.
    yield from filter(None, (store.write(it).error for it in store.servers))
    check(store.leader_among(store.servers) is leader, "the leader was deposed before it was killed")
    leader.kill()
    yield from succession(store, followers)


def hung_leader(store: Store) -> Iterator[str]:
    leader, followers = store.recover()
    with store.light_writes(followers), store.disks[leader].hung():
        yield from succession(store, followers)


def transfer_to_dead_follower(store: Store) -> Iterator[str]:
    leader, (dead, other) = store.recover()
    target, before = store.view(dead).member, [store.view(it) for it in (leader, other)]
    dead.kill()
    done = store.box.attempt(*store.etcdctl(leader, "move-leader", f"{target:x}"))
    print(last_line(done.stdout + done.stderr))
    if done.returncode == 0:
        yield "etcdctl exited with 0"
    time.sleep(AFTERMATH_SECONDS)
    if [store.view(it) for it in (leader, other)] != before:
        yield "the leader or the term has changed"


CASES: dict[str, Callable[[Store], Iterator[str]]] = {
    **{f"a shared stall of {it} s only delays writes": partial(shared_stall, seconds=it) for it in STALL_SECONDS},
    f"a killed leader is replaced while every fsync takes {SLOW_SYNC_SECONDS} s": killed_leader,
    "a leader whose disk alone hangs hands over": hung_leader,
    "a transfer to a killed follower fails, and changes nothing": transfer_to_dead_follower,
}


def main() -> None:
    with sandbox() as box:
        store, failed = Store(box), 0
        for goal, case in CASES.items():
            problems: list[str] = []
            try:
                for problem in case(store):
                    problems.append(problem)
            except (Failure, Fatal, subprocess.TimeoutExpired) as error:
                problems.append(str(error))
            if problems:
                failed += 1
                print(f"FAILED: {goal}", *problems, sep="\n  ", flush=True)
            else:
                passed(goal)
        check(not failed, f"{failed} of {len(CASES)} cases")
        store.recover()
        store.mesh.wait_until_synced()


if __name__ == "__main__":
    main()
