"""The store rows whose load comes from the third-party crate `etcd-client`. The stores take turns."""

import dataclasses
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import time

from . import agents, members, tools
from .process import BenchError, Process, Stage, cpu_seconds, resident_mb, wait_for
from .run import Run
from .table import BASELINE, OURS, Figure, Section

# Operation, connections, clients.
SINGLE_PUTS = ("put", 1, 1)
LOADED = [("put", 16, 256), ("get", 16, 256)]
WATCH = ("watch", 8, 1_000)
# The most CPU per request, as a multiple of etcd's.
CPU_GOALS = {"get": 0.25}
# The fewest for which the sign test gives an interval, for each of `--rounds`.
ROUNDS = 6
ROUND_SECONDS = 2
# Skein writes its backend about 10 s after a load has ended, which counts towards that load.
SETTLE_SECONDS = 15
IDLE_SECONDS = 10
# Stores that write less than this in two seconds have settled.
SETTLED_BYTES = 1 << 20

Mode = tuple[str, int, int]


@dataclasses.dataclass
class Store:
    """The running members."""
    processes: list[Process]
    # The leader's is first, if single clients are measured.
    endpoints: list[str]
    # The CA, the client's certificate and its key.
    tls_files: list[pathlib.Path] = dataclasses.field(default_factory=list)


def measure(run: Run) -> Section:
    """Without TLS."""
    program = _build()
    with run.stage() as stage:
        figures = _compare(run, program, _start(run, stage, "etcd-client"), [*LOADED, SINGLE_PUTS])
    return Section("store, 3 members, through the etcd-client crate", ["etcd"], figures)


def measure_watch(run: Run) -> Section:
    """One writer, and many streams that watch its key."""
    program = _build()
    with run.stage() as stage:
        results = _rounds(run, program, _start(run, stage, "etcd-client-watch"), WATCH)
    figures = [_figure("delivered", "events/s", results, "per_second").reach("≥ 4 ×", 4, of="etcd", at_least=True),
               _figure("CPU per event", "µs", results, "cpu_us"),
               _figure("the load's own CPU per event", "µs", results, "load_us")]
    return Section("1,000 watch streams, through the etcd-client crate", ["etcd"], figures)


def measure_large(run: Run) -> Section:
    """What it costs one member to store and to list many keys."""
    program = _build()
    with run.stage() as stage:
        stores = _start(run, stage, "etcd-client-large", count=1)
        before = {name: _written(store) for name, store in stores.items()}
        puts = {name: _round(program, store, ("fill", 16, 256))["ops"] for name, store in stores.items()}
        _settle(stores)
        written = {name: (_written(store) - before[name]) / puts[name] for name, store in stores.items()}
        private = {name: _proc_sum(store, "status", "RssAnon:") * 1024 / 1e6 for name, store in stores.items()}
        listed = {name: _round(program, store, ("list", 1, 1))["cpu"] for name, store in stores.items()}
    figures = [Figure("a list in pages of 500: CPU", "s", listed).reach("≤ 2 s", 2),
               Figure("written per put", "B", written).reach("≤ 1.3 ×", 1.3, of="etcd"),
               Figure("private memory", "MB", private)]
    return Section("300,000 keys of 640 B on one member, through the etcd-client crate", ["etcd"], figures)


def _start(run: Run, stage: Stage, row: str, count: int = 3) -> dict[str, Store]:
    kinds = {"etcd": (members.Etcd, run.tools), OURS: (members.Skein, run.tools),
             BASELINE: (members.Skein, run.baseline)}
    stores = {}
    for name, (kind, programs) in kinds.items():
        if programs and (name != "etcd" or programs.has("etcd")):
            started = kind(stage, programs, run.folder(row) / name, count)
            at = started.leader()
            stores[name] = Store(started.processes, started.clients[at:] + started.clients[:at])
    return stores


def measure_tls(run: Run) -> Section:
    """A mesh made by `skein init`, beside etcd with mutual TLS for clients and peers."""
    program, folder = _build(), run.folder("etcd-client-tls")
    with run.stage() as stage:
        stores = {"etcd": _etcd_with_tls(run, stage, folder)} if run.tools.has("etcd") else {}
        mesh = agents.Mesh(stage, run.tools.skein, folder, 0)
        credentials = mesh.nodes[0].data / "credentials"
        stores[OURS] = Store([node.process for node in mesh.nodes], [f"{node.ip}:2379" for node in mesh.nodes],
                             [credentials / name for name in ("ca.pem", "cert.pem", "key.pem")])
        figures = _compare(run, program, stores, LOADED)
    return Section("store, 3 members with mutual TLS, through the etcd-client crate", ["etcd"], figures)


def _etcd_with_tls(run: Run, stage: Stage, folder: pathlib.Path) -> Store:
    ca, ca_key, cert, key = (folder / name for name in ("ca.pem", "ca.key", "cert.pem", "key.pem"))
    create = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    for arguments in (["-subj", "/CN=ca", "-keyout", str(ca_key), "-out", str(ca)],
                      ["-subj", "/CN=bench", "-keyout", str(key), "-out", str(cert), "-CA", str(ca),
                       "-CAkey", str(ca_key), "-addext", "subjectAltName=IP:127.0.0.1",
                       "-addext", "basicConstraints=CA:FALSE"]):
        subprocess.run([*create, *arguments], check=True, capture_output=True)
    files = {"cert-file": cert, "key-file": key, "trusted-ca-file": ca, "client-cert-auth": "true"}
    flags = [f"--{port}{flag}={value}" for port in ("", "peer-") for flag, value in files.items()]
    etcd = members.Etcd(stage, run.tools, folder / "etcd", start=False)
    commands = [[str(part).replace("http://", "https://") for part in etcd.command(at)] for at in range(etcd.count)]
    processes = [stage.start("etcd", [*command, *flags], etcd.folder / f"{at}.log")
                 for at, command in enumerate(commands)]
    return Store(processes, etcd.clients, [ca, cert, key])


def _compare(run: Run, program: pathlib.Path, stores: dict[str, Store], modes: list[Mode]) -> list[Figure]:
    for store in stores.values():
        _wait_writable(program, store)
    found = {mode: _rounds(run, program, stores, mode) for mode in modes}
    figures = []
    for (op, _, clients), results in found.items():
        if clients == 1:
            figures.append(_figure(f"{op}, 1 client: p50", "ms", results, "p50_ms"))
            continue
        title = f"{op}, {clients} clients"
        rate = _figure(title, "1/s", results, "per_second")
        figures += [rate, _figure(f"{title}: CPU per request", "µs", results, "cpu_us", CPU_GOALS.get(op)),
                    _figure(f"{title}: the load's own CPU per request", "µs", results, "load_us")]
    resident = {name: max(map(resident_mb, store.processes)) for name, store in stores.items()}
    return [*figures, Figure("resident memory after all rounds, the largest member", "MB", resident)]


def _rounds(run: Run, program: pathlib.Path, stores: dict[str, Store],
            mode: Mode) -> dict[str, list[dict[str, float]]]:
    """Concurrent puts also share the CPU that a store uses outside its rounds, less what it uses when idle."""
    results: dict[str, list[dict[str, float]]] = {name: [] for name in stores}
    started, before, rounds = time.monotonic(), _cpu(stores), run.rounds * ROUNDS
    for turn in range(rounds):
        run.say(f"etcd-client: {mode[0]}, round {turn + 1} of {rounds}")
        for name in sorted(stores, reverse=turn % 2 == 1):
            results[name].append(_round(program, stores[name], mode))
    if mode in LOADED and mode[0] == "put":
        _settle(stores)
        outside, settled = time.monotonic() - started - rounds * ROUND_SECONDS, _cpu(stores)
        time.sleep(IDLE_SECONDS)
        for name, now in _cpu(stores).items():
            idle = (now - settled[name]) / IDLE_SECONDS * outside
            deferred = settled[name] - before[name] - sum(one["cpu"] for one in results[name]) - idle
            each = max(deferred, 0) / sum(one["ops"] for one in results[name]) * 1e6
            run.say(f"etcd-client: {name} deferred {each:.1f} µs per put")
            for one in results[name]:
                one["cpu_us"] += each
    return results


def _settle(stores: dict[str, Store]) -> None:
    def has_settled() -> bool:
        before = sum(map(_written, stores.values()))
        time.sleep(2)
        return sum(map(_written, stores.values())) - before < SETTLED_BYTES

    time.sleep(SETTLE_SECONDS)
    wait_for("the stores stop writing", has_settled, 300)


def _cpu(stores: dict[str, Store]) -> dict[str, float]:
    return {name: cpu_seconds(store.processes) for name, store in stores.items()}


def _written(store: Store) -> int:
    return _proc_sum(store, "io", "write_bytes:")


def _proc_sum(store: Store, file: str, field: str) -> int:
    texts = (pathlib.Path(f"/proc/{process.pid}/{file}").read_text().split() for process in store.processes)
    return sum(int(words[words.index(field) + 1]) for words in texts)


def _build() -> pathlib.Path:
    if shutil.which("protoc") is None:
        raise BenchError("protoc is missing; install it with: apt-get install -y protobuf-compiler")
    manifest, target = tools.ROOT / "bench/etcd-client/Cargo.toml", tools.ROOT / "target/etcd-client"
    command = ["cargo", "build", "--release", "--locked", f"--manifest-path={manifest}", f"--target-dir={target}"]
    if subprocess.run(command, check=False).returncode != 0:
        raise BenchError("failed to build bench/etcd-client")
    return pathlib.Path(target, "release/etcd-client-load")


def _load(program: pathlib.Path, store: Store, mode: Mode, seconds: float) -> subprocess.CompletedProcess[str]:
    op, connections, clients = mode
    command = (program, op, ",".join(store.endpoints), connections, clients, seconds, *store.tls_files)
    return subprocess.run([str(part) for part in command], capture_output=True, text=True, check=False)


def _wait_writable(program: pathlib.Path, store: Store) -> None:
    mode = ("put", len(store.endpoints), len(store.endpoints))
    wait_for("every member takes writes", lambda: _load(program, store, mode, 0.1).returncode == 0, rest=0.5)


def _round(program: pathlib.Path, store: Store, mode: Mode) -> dict[str, float]:
    before, own_before = cpu_seconds(store.processes), _children_seconds()
    done = _load(program, store, mode, ROUND_SECONDS)
    if done.returncode != 0:
        raise BenchError(f"{store.processes[0].name}: a {mode[0]} failed: {done.stderr.strip()}")
    results: dict[str, float] = json.loads(done.stdout)
    results["cpu"] = cpu_seconds(store.processes) - before
    results["cpu_us"] = results["cpu"] / results["ops"] * 1e6
    results["load_us"] = (_children_seconds() - own_before) / results["ops"] * 1e6
    return results


def _children_seconds() -> float:
    """The CPU time of the child processes that have ended."""
    times = os.times()
    return times.children_user + times.children_system


def _figure(name: str, unit: str, results: dict[str, list[dict[str, float]]], field: str,
            most: float | None = None) -> Figure:
    """The medians of one field, and the goal that ours is at most this multiple of etcd's."""
    values = {store: [one[field] for one in rounds] for store, rounds in results.items()}
    figure = Figure(name, unit, {store: statistics.median(each) for store, each in values.items()})
    if most and "etcd" in values:
        ratios = [ours / theirs for ours, theirs in zip(values[OURS], values["etcd"], strict=True)]
        figure.reach_by_rounds(f"≤ {most} ×", ratios, most)
    return figure
