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
# The fewest for which the sign test gives an interval, for each of `--rounds`.
ROUNDS = 6
ROUND_SECONDS = 2
# Both stores write their backends after a load has ended, which counts towards it.
SETTLE_SECONDS = 12

Mode = tuple[str, int, int]


@dataclasses.dataclass
class Store:
    """Three running members."""
    processes: list[Process]
    # The leader's is first, if single clients are measured.
    endpoints: list[str]
    # The CA, the client's certificate and its key.
    tls_files: list[pathlib.Path] = dataclasses.field(default_factory=list)


def measure(run: Run) -> Section:
    """Without TLS."""
    program = _build()
    kinds = {"etcd": (members.Etcd, run.tools), OURS: (members.Skein, run.tools),
             BASELINE: (members.Skein, run.baseline)}
    with run.stage() as stage:
        stores = {}
        for name, (kind, programs) in kinds.items():
            if programs and (name != "etcd" or programs.has("etcd")):
                started = kind(stage, programs, run.folder("etcd-client") / name)
                at = started.leader()
                stores[name] = Store(started.processes, started.clients[at:] + started.clients[:at])
        figures = _compare(run, program, stores, [SINGLE_PUTS, *LOADED])
    return Section("store, 3 members, through the etcd-client crate", ["etcd"], figures)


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
    found: dict[Mode, dict[str, list[dict[str, float]]]] = {mode: {name: [] for name in stores} for mode in modes}
    rounds = run.rounds * ROUNDS
    for turn in range(rounds):
        run.say(f"etcd-client: round {turn + 1} of {rounds}")
        for mode in modes:
            for name in sorted(stores, reverse=turn % 2 == 1):
                found[mode][name].append(_round(program, stores[name], mode))
    figures = []
    for (op, _, clients), results in found.items():
        if clients == 1:
            figures.append(_figure(f"{op}, 1 client: p50", "ms", results, "p50_ms", 0.6))
            continue
        title = f"{op}, {clients} clients"
        rate = _figure(title, "1/s", results, "per_second").reach("≥ 3 ×", 3, of="etcd", at_least=True)
        figures += [rate, _figure(f"{title}: CPU per request", "µs", results, "cpu_us", 0.25),
                    _figure(f"{title}: the load's own CPU per request", "µs", results, "load_us")]
    resident = {name: max(map(resident_mb, store.processes)) for name, store in stores.items()}
    memory = Figure("resident memory after all rounds, the largest member", "MB", resident)
    return [*figures, memory.reach("≤ etcd", 1, of="etcd")]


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
    if mode in LOADED and mode[0] == "put":
        time.sleep(SETTLE_SECONDS)
    results: dict[str, float] = json.loads(done.stdout)
    results["cpu_us"] = (cpu_seconds(store.processes) - before) / results["ops"] * 1e6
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
