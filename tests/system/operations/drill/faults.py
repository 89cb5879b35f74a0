"""Ways to break the testbed. Each is a context manager, which repairs the fault at its end."""

import contextlib
import functools
import itertools
import os
import resource
import shutil
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

from clients import PAUSE_SECONDS, get
from harness.certificates import make_certificate
from harness.checks import TIMEOUT_SECONDS, until
from harness.hosts import Host
from harness.memory import with_memory
from harness.nodes import Node
from harness.traffic import Traffic
from testbed import QUOTA_BYTES, Backend, Resolver, Testbed

FILLER_BYTES = 512 << 10


@contextlib.contextmanager
def killed(program: Backend | Resolver) -> Iterator[None]:
    program.kill()
    yield
    program.start()


@contextlib.contextmanager
def misbehaving(backend: Backend, behaviour: str) -> Iterator[None]:
    """Does not restart the backend. A slow restart would be an outage, whose code the problem would keep."""
    switch = backend.host.home / f"{backend.port}.{behaviour}"
    switch.touch()
    yield
    switch.unlink()


@contextlib.contextmanager
def untrusted(bed: Testbed, backend: Backend) -> Iterator[None]:
    make_certificate(bed.box, "self-signed", f"DNS:{backend.name}.test")
    with killed(backend):
        backend.start("self-signed")
        yield
        backend.kill()


@contextlib.contextmanager
def overloaded(bed: Testbed, backend: Backend) -> Iterator[None]:
    with misbehaving(backend, "slow"):
        send = functools.partial(get, bed.n1.ip, backend.name)
        crowd = [Traffic("further requests", send, PAUSE_SECONDS) for _ in range(3)]
        yield
        for client in crowd:
            client.stop()


@contextlib.contextmanager
def misdirected(bed: Testbed, cluster: str, message: str) -> Iterator[None]:
    """Changes a Cluster's endpoint to a closed port."""
    config = f"{{ kind: Cluster, name: {cluster}, endpoints: ['{bed.bridge.gateway}:9'] }}"
    bed.n1.apply(config, "--all-now", "-m", message)
    yield
    bed.n1.apply(config.replace(f"{bed.bridge.gateway}:9", bed.backends["shop"].address), "--all-now")


@contextlib.contextmanager
def no_recovery_key(bed: Testbed) -> Iterator[None]:
    """A new mesh has none."""
    yield
    bed.create_recovery_key()


@contextlib.contextmanager
def port_taken(node: Node, listener: str) -> Iterator[None]:
    """Adds a Listener for a port that another program has on this node."""
    other = Backend(node.host, "shop", "0.0.0.0", 8081)
    other.start()
    node.apply(f"{{ kind: Listener, name: {listener}, bind: ':{other.port}', protocol: tcp, to: shop }}", "--all-now")
    yield
    other.kill()


@contextlib.contextmanager
def filled(disk: Path, free_bytes: int = 0) -> Iterator[None]:
    with (disk / "filler").open("wb") as filler:

        def fill() -> bool:
            # An allocation fails as a whole if the node writes meanwhile, so each must be short.
            while (excess := shutil.disk_usage(disk).free - free_bytes) > 0:
                os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, min(excess, FILLER_BYTES))
            return True

        until(f"{disk} is filled", fill)
    yield
    (disk / "filler").unlink()


@contextlib.contextmanager
def read_only(bed: Testbed, disk: Path) -> Iterator[None]:
    until(f"no file is open in {disk}", lambda: bed.box.run("mount", "-o", "remount,ro", disk) is not None)
    yield
    bed.box.run("mount", "-o", "remount,rw", disk)


@contextlib.contextmanager
def hung_disk(bed: Testbed) -> Iterator[None]:
    """A server notices that its disk hangs only when it has an entry to write."""
    with bed.disk.hung():
        writes = Traffic("writes", lambda: bed.n1.skein("put", "/drill/heartbeat", "1"), 2)
        yield
    writes.stop()


@contextlib.contextmanager
def expiring_file(bed: Testbed, name: str) -> Iterator[None]:
    bed.issue(name, days=2)
    yield
    bed.issue(name)


@contextlib.contextmanager
def expired_secret(bed: Testbed) -> Iterator[None]:
    """The certificate is valid when it is stored, and expires 15 s later."""
    command = "openssl req -x509 -key portal.key -days 1 -subj /CN=portal -addext subjectAltName=DNS:portal.test"
    bed.box.run("faketime", "-f", f"-{86400 - 15}", *command.split(), "-out", "old.pem")
    shutil.copy(bed.box.home / "portal.key", bed.box.home / "old.key")
    bed.store_secret("old")
    yield
    bed.store_secret("portal")


@contextlib.contextmanager
def replaced(file: Path, text: str) -> Iterator[None]:
    def write(content: str) -> None:
        draft = file.with_suffix(".draft")
        draft.write_text(content)
        draft.replace(file)

    original = file.read_text()
    write(text)
    yield
    write(original)


@contextlib.contextmanager
def few_descriptors(node: Node) -> Iterator[None]:
    """Holds TCP sessions open, and lowers the node's limit until it uses 88 % of it."""
    pid = node.process.pid
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    with contextlib.ExitStack() as sessions:
        # So many that the other 12 % exceed the 128 descriptors that upstream connections leave to the store.
        for _ in range(600):
            session = sessions.enter_context(socket.create_connection((node.ip, 5432), TIMEOUT_SECONDS))
            session.send(b"\n")
            session.recv(1)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (len(os.listdir(f"/proc/{pid}/fd")) * 100 // 88, limits[1]))
        yield
    resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)


@contextlib.contextmanager
def filtering(host: Host, table: str, rule: str) -> Iterator[None]:
    """Applies a rule to the incoming packets of the host's network namespace."""
    rules = f"table inet {table} {{\nchain input {{\ntype filter hook input priority 0\n{rule}\n}}\n}}\n"
    host.run("nft", "-f", "-", stdin=rules)
    yield
    host.run("nft", "delete", "table", "inet", table)


def dropping(node: Node, packets: str) -> contextlib.AbstractContextManager[None]:
    return filtering(node.host, "drill", f"{packets} drop")


@contextlib.contextmanager
def separated(bed: Testbed) -> Iterator[None]:
    """No node reaches a server, but the check itself does."""
    with contextlib.ExitStack() as rules:
        for server in bed.mesh.servers:
            others = ", ".join(it.ip for it in bed.mesh.nodes if it is not server)
            rules.enter_context(dropping(server, f"ip saddr {{ {others} }}"))
        yield


@contextlib.contextmanager
def paused_rollout(bed: Testbed) -> Iterator[None]:
    config = f"{{ kind: Cluster, name: spare, endpoints: ['{bed.backends['shop'].address}'] }}"
    bed.n1.apply(config, "--rollout", "--detach")
    until("the roll-out is paused", lambda: bed.n1.skein("rollout", "pause"))
    yield
    bed.n1.skein("rollout", "promote", "--all-now")


@contextlib.contextmanager
def filled_store(bed: Testbed, percent: int) -> Iterator[None]:
    """Writes keys until the live ones take this share of the quota. A refusal may last only until a compaction."""
    numbers = itertools.count()

    def fill() -> bool:
        while bed.n1.json("status")["live_bytes"] < QUOTA_BYTES * percent // 100:
            bed.n1.skein("put", f"/filler/{next(numbers)}", "-", "--timeout=30s", stdin="x" * FILLER_BYTES)
        return True

    until(f"keys take {percent} % of the quota", fill)
    yield
    bed.n1.skein("del", "/filler/", "--prefix", "--timeout=30s")


@contextlib.contextmanager
def crashed(*nodes: Node) -> Iterator[None]:
    for node in nodes:
        node.kill()
    yield
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_until_ready()


@contextlib.contextmanager
def crash_loop(node: Node) -> Iterator[None]:
    """Kills the node five times. The repair deletes its record of them, instead of waiting 15 minutes."""
    record = node.data_dir / "config-probation.json"
    # Otherwise the crashes would also quarantine the config.
    until("the config has passed its probation", lambda: '"on_probation":null' in record.read_text(), 150)
    for _ in range(5):
        node.restart(signal.SIGKILL)
    yield
    node.stop()
    record.unlink()
    node.start().wait_until_ready()


@contextlib.contextmanager
def outgrown_memory(bed: Testbed, server: Node) -> Iterator[None]:
    """Gives the server only as much memory as the quota, and fills half of that."""

    def restart(program: object) -> None:
        bed.wait_until_can_stop(server)
        server.program = program
        server.restart()

    original = server.program
    restart(with_memory(server.host, QUOTA_BYTES))
    with filled_store(bed, 50):
        yield
    restart(original)
