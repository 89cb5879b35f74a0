"""The store row whose load comes from the third-party crate `etcd-client`."""

import json
import pathlib
import shutil
import subprocess

from . import store, tools
from .members import Members
from .process import BenchError, cpu_seconds
from .run import Run
from .table import Figure, Section

# Operation, connections, clients.
MODES = [("put", 1, 1), ("put", 16, 256), ("get", 16, 256)]
CPU_GOALS = {"put": 0.25, "get": 0.2}


def measure(run: Run) -> Section:
    program = _build()
    found: dict[tuple[str, int, int], dict[str, dict[str, float]]] = {mode: {} for mode in MODES}
    for kind in store.stores(run):
        with run.stage() as stage:
            members = kind(stage, run.tools, run.folder("etcd-client") / kind.name)
            for mode in MODES:
                found[mode][kind.name] = _load(run, program, members, *mode)
    figures = []
    for (op, _, clients), stores in found.items():
        if clients == 1:
            figures.append(_figure(f"{op}, 1 client: p50", "ms", stores, "p50_ms").reach("≤ 0.6 ×", 0.6, of="etcd"))
            continue
        title, goal = f"{op}, {clients} clients", CPU_GOALS[op]
        rate = _figure(title, "1/s", stores, "per_second")
        cpu = _figure(f"{title}: CPU per request", "µs", stores, "cpu_us")
        figures += [rate.reach("≥ 3 ×", 3, of="etcd", at_least=True), cpu.reach(f"≤ {goal} ×", goal, of="etcd")]
    return Section("store, 3 members, through the etcd-client crate", ["etcd"], figures)


def _build() -> pathlib.Path:
    if shutil.which("protoc") is None:
        raise BenchError("protoc is missing; install it with: apt-get install -y protobuf-compiler")
    manifest, target = tools.ROOT / "bench/etcd-client/Cargo.toml", tools.ROOT / "target/etcd-client"
    command = ["cargo", "build", "--release", "--locked", f"--manifest-path={manifest}", f"--target-dir={target}"]
    if subprocess.run(command, check=False).returncode != 0:
        raise BenchError("failed to build bench/etcd-client")
    return pathlib.Path(target, "release/etcd-client-load")


def _load(run: Run, program: pathlib.Path, members: Members, op: str, connections: int,
          clients: int) -> dict[str, float]:
    run.say(f"etcd-client: {members.name}, {op}, clients: {clients}")
    leader = members.clients[members.leader()]
    endpoints = leader if clients == 1 else ",".join(members.clients)
    before = cpu_seconds(members.processes)
    command = [str(part) for part in (program, op, endpoints, connections, clients, run.seconds)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise BenchError(f"{members.name}: a {op} failed: {done.stderr.strip()}")
    results: dict[str, float] = json.loads(done.stdout)
    results["cpu_us"] = (cpu_seconds(members.processes) - before) / results["ops"] * 1e6
    return results


def _figure(name: str, unit: str, stores: dict[str, dict[str, float]], field: str) -> Figure:
    return Figure(name, unit, {store_name: results[field] for store_name, results in stores.items()})
