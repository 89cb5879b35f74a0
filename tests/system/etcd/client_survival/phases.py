"""The faults. Each hits every server in turn, so that it does not matter which one a client has chosen."""

import contextlib
import signal
import time
from collections.abc import Callable, Iterator

import clients
from harness.checks import Failure, Fatal, check, until
from harness.nodes import Node
from observer import WATCHED, Fault, Observer

LEASE_SECONDS = 10
# Longer than the pause between a worker's writes, so that a store gains nothing by starting quickly.
DOWN_SECONDS = 3
# A client that stays with the isolated server loses its lease.
ISOLATION_SECONDS = LEASE_SECONDS + 5
STALL_SECONDS = 3


def run(observer: Observer, names: list[str]) -> str:
    """Returns the problem that ended the run early, if any."""
    store, started = observer.store, time.monotonic()
    try:
        store.start()
        observer.start()
        for name in names:
            print(f"{time.monotonic() - started:4.0f} s  {store.version}: {name}", flush=True)
            observer.fault = Fault(name, 0)
            PHASES[name](observer)
            _outlast_leases(observer)
        observer.finish()
    except (Failure, Fatal) as error:
        print(problem := f"the run on {store.name} ended in {observer.fault.phase}: {error}", flush=True)
        return problem
    return ""


def age(observer: Observer) -> None:
    time.sleep(observer.store.lifetime_seconds)


def restart(observer: Observer) -> None:
    for server in _each_server(observer):
        _take_down(observer, server, signal.SIGTERM)


def kill(observer: Observer) -> None:
    for server in _each_server(observer):
        observer.store.make_leader(server)
        _take_down(observer, server, signal.SIGKILL)


def isolate(observer: Observer) -> None:
    """The clients can still reach the leader, but its peers cannot."""
    store = observer.store
    for server in _each_server(observer):
        store.make_leader(server)
        with _renewal_stream(observer, server) if "go" in observer.commands else contextlib.nullcontext():
            for peer in set(store.servers) - {server}:
                server.host.ip(f"route add blackhole {peer.ip}")
            time.sleep(ISOLATION_SECONDS)
            store.wait_until_healthy(without=server)
            observer.change_service_config()
        server.host.ip("route flush type blackhole")


def stall(observer: Observer) -> None:
    """Holds every fsync of all servers. The harness's Disk cannot do that to etcd, which bypasses libc."""
    store = observer.store
    hold = ("strace", "-f", "--trace=fsync,fdatasync", "--inject=fsync,fdatasync:delay_enter=600s")
    for _ in _each_server(observer):
        tracers = [it.host.start("strace", *hold, "-p", it.process.pid) for it in store.servers]
        until("an fsync is held", lambda tracers=tracers: any("sync(" in it.log() for it in tracers))
        time.sleep(STALL_SECONDS)
        for tracer in tracers:
            check(tracer.poll() is None, f"strace failed: {tracer.log()}")
            tracer.kill()


def compact(observer: Observer) -> None:
    """Removes only history that every watch has seen, and then makes the watches reconnect."""
    store = observer.store
    revision = store.ask("get", "/health")["header"]["revision"]
    # This also spans two intervals between progress notifications.
    _outlast_leases(observer)
    store.ask("compaction", revision)
    restart(observer)
    store.ask("put", WATCHED["quiet-event"], "compacted")


def replace(observer: Observer) -> None:
    store = observer.store
    for server in _each_server(observer):
        store.replace(store.servers.index(server))
    store.ask("put", WATCHED["quiet-event"], "replaced")


PHASES: dict[str, Callable[[Observer], None]] = {
    it.__name__: it for it in (age, restart, kill, isolate, stall, compact, replace)
}


def _each_server(observer: Observer) -> Iterator[Node]:
    for number, server in enumerate(list(observer.store.servers)):
        observer.fault = observer.fault._replace(number=number)
        yield server
        observer.store.wait_until_healthy()
        observer.wait_for_recovery()


def _take_down(observer: Observer, server: Node, how: signal.Signals) -> None:
    server.stop(how)
    time.sleep(DOWN_SECONDS)
    observer.store.wait_until_healthy(without=server)
    observer.change_service_config()
    server.start()


def _outlast_leases(observer: Observer) -> None:
    """Waits until a new lease expires. By then, so has every lease that is no longer renewed."""
    store = observer.store
    lease = store.ask("lease", "grant", LEASE_SECONDS)["ID"]
    store.ask("put", "/canary", "alive", f"--lease={lease:x}")
    time.sleep(LEASE_SECONDS)
    until("a lease expires", lambda: not store.read("/canary"))
    observer.wait_for_recovery()


@contextlib.contextmanager
def _renewal_stream(observer: Observer, server: Node) -> Iterator[None]:
    """The server must close a keep-alive stream that requires a leader.

    Otherwise the Go client moves late. Whether that costs it a lease is a matter of chance, but this is not.
    """
    access = clients.password_access(observer.store) | {"ETCDCTL_ENDPOINTS": f"https://{server.address('client')}"}
    probe = observer.store.host.start("stream", *observer.commands["go"], "--stream", env=access)
    probe.wait_for("renewed")
    yield
    probe.kill()
    if "no leader" not in probe.log():
        observer.note("open streams", "go", detail=probe.log().strip() or "the isolated leader did not close it")
