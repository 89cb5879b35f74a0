"""Puts under the default KeyPolicy, password logins, and new connections to the client port."""

import contextlib
import http.client
import json
import statistics
from functools import partial

from .. import members, proxies
from ..cost import store
from ..cost.servers import Servers, _wait_until_listening
from ..process import Process
from ..run import Run
from ..table import OURS, Figure, Section
from .meter import Meter, alternate, apply, repeat, request

NO_POLICY = "no policy"
# A mesh that `skein init` makes starts with this.
POLICY = "{kind: KeyPolicy, name: all-keys, prefix: '', history: {versions: 5, max_age: 7d}}"
KEYS, USERS, OPEN_CONNECTIONS = (2_000, 20_000), (1, 1_000), (0, 5_000)
# With more than the policy's five versions of each key, every put also drops one.
VERSIONS = 6
ROUND_PUTS = 20_000


def measure_puts(run: Run) -> Section:
    """256 bytes, 64 at a time, on a single server."""
    figures = []
    with Servers(run.folder("puts"), proxies.Job()) as servers:
        nodes = {name: servers.node(run.tools.skein, ()) for name in (OURS, NO_POLICY)}
        apply(nodes[OURS][0], POLICY)
        meters = {name: Meter(run, process) for name, (_, process) in nodes.items()}
        for keys in KEYS:
            puts = {name: partial(_put, node.clients[0], keys) for name, (node, _) in nodes.items()}
            for put in puts.values():
                put(VERSIONS * keys)
            found = alternate({name: (meters[name], partial(put, ROUND_PUTS)) for name, put in puts.items()})
            figures.append(Figure(f"among {keys:,} keys", "µs", found))
    return Section("a put with the KeyPolicy `all-keys`", [NO_POLICY], figures)


def measure_logins(run: Run) -> Section:
    """Through the JSON gateway. A password is new to the server after each change."""
    names = [f"{kind} password, one user among {users:,}" for users in USERS for kind in ("a new", "a repeated")]
    found: dict[str, list[float]] = {}
    with Servers(run.folder("logins"), proxies.Job()) as servers:
        for name, (address, process) in _stores(run, servers).items():
            with contextlib.closing(http.client.HTTPConnection(address, timeout=30)) as connection:
                found[name] = _logins(run, Meter(run, process), connection)
    figures = [Figure(it, "µs", {name: each[at] for name, each in found.items()}) for at, it in enumerate(names)]
    return Section("a login", ["etcd"], figures)


def measure_connections(run: Run) -> Section:
    """A plaintext gRPC connection with one get, beside connections that have each made an HTTP request."""
    figures = [Figure(f"beside {count:,} open ones", "µs", {}) for count in OPEN_CONNECTIONS]
    with Servers(run.folder("connections"), proxies.Job()) as servers:
        for name, (address, process) in _stores(run, servers).items():
            for figure, count in zip(figures, OPEN_CONNECTIONS, strict=True):
                with contextlib.ExitStack() as others:
                    for _ in range(count):
                        other = http.client.HTTPConnection(address, timeout=30)
                        request(others.enter_context(contextlib.closing(other)), "/version")
                    work = repeat(500, partial(store.send, address, "Range", 1))
                    figure.values[name] = Meter(run, process).micros(work)
    return Section("a new connection to the client port", ["etcd"], figures)


def _put(address: str, keys: int, count: int) -> int:
    store.send(address, "Put", count, keys)
    return count


def _stores(run: Run, servers: Servers) -> dict[str, tuple[str, Process]]:
    node, process = servers.node(run.tools.skein, ())
    found = {OURS: (node.clients[0], process)}
    if run.tools.has("etcd"):
        etcd = members.Etcd(servers, run.tools, servers.folder / "etcd", count=1)
        _wait_until_listening(etcd.processes[0], int(etcd.clients[0].rpartition(":")[2]))
        found["etcd"] = (etcd.clients[0], etcd.processes[0])
    return found


def _logins(run: Run, meter: Meter, connection: http.client.HTTPConnection) -> list[float]:
    login, found, added = {"name": "root", "password": "first"}, [], 1
    admin: dict[str, str] = {}

    def call(path: str, body: object) -> bytes:
        return request(connection, f"/v3/auth/{path}", body, admin)[1]

    def log_in() -> None:
        response = request(connection, "/v3/auth/authenticate", login)[1]
        admin["authorization"] = json.loads(response)["token"]

    call("user/add", login)
    call("role/add", {"name": "root"})
    call("user/grant", {"user": "root", "role": "root"})
    call("enable", {})
    log_in()
    for users in USERS:
        for number in range(added, users):
            call("user/add", {"name": f"user-{number}", "options": {"no_password": True}})
        added, new = users, []
        for number in range(3 * run.rounds):
            login["password"] = f"password {users} {number}"
            call("user/changepw", login)
            new.append(1e6 * meter.seconds(log_in))
        found += [statistics.median(new), meter.micros(repeat(10, log_in))]
    return found
