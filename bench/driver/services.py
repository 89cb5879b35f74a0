"""The rows for calls between services, beside Envoy sidecars that do the same."""

import dataclasses
import json
import math
import os
import pathlib
import re
import resource
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from functools import partial

from . import proxies
from .features import Json
from .http import SETTLE, SHORT_ROUNDS
from .process import BenchError, Process, Stage, cpu_seconds, family, free_port, undisturbed, wait_for
from .run import Run
from .sidecars import Sidecar
from .table import OURS, Figure, Section, medians

PATH_PREFIX = "/v1"
PATH = "/v1/items"
# Requests per second, well below what two Envoys manage on two cores.
FIXED_RATE = 1_000
SERVICES = 50
SHARED = "shared network"
# What an instance's nginx does with a request.
CONTENT = f'return 200 "{proxies.ANSWER}";'

Rounds = dict[str, list[dict[str, float]]]


@dataclasses.dataclass
class Route:
    """How a client reaches a service."""

    endpoint: str
    service: str
    # The command that gives the client its identity.
    wrapper: list[str] = dataclasses.field(default_factory=list)
    # The processes whose CPU time counts.
    processes: list[Process] = dataclasses.field(default_factory=list)

    def run(self, *command: object) -> str:
        done = subprocess.run([*self.wrapper, *map(str, command)], capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise BenchError(f"{command[0]} failed for {self.service}: {done.stderr.strip()}")
        return done.stdout

    def has_status(self, path: str, status: int) -> bool:
        try:
            head = self.run("curl", "-sSi", "--noproxy", "*", "-m5", *self.request(path))
        except BenchError:
            return False
        return head.startswith(f"HTTP/1.1 {status}")

    def request(self, path: str) -> list[str]:
        """The arguments for curl or wrk."""
        return [f"-HHost: {self.service}.skein", f"http://{self.endpoint}{path}"]


class Node:
    """A node with one worker, on loopback addresses of its own."""

    def __init__(self, run: Run, stage: Stage, data: pathlib.Path, number: int, *subcommand: str) -> None:
        subnet = f"127.{100 + os.getpid() % 100}"
        ip, self.proxy = f"{subnet}.0.{number}", f"{subnet}.{number}.1:{_proxy_port(f'{subnet}.{number}.0')}"
        self.skein, self.data, self.socket = str(run.tools.skein), data, f"@skein-bench-{os.getpid()}-{number}"
        command = [self.skein, *subcommand, "--name", data.name, "--data-dir", data, "--advertise", ip,
                   "--proxy-ip", ip, "--workers", 1, "--service-range", f"{subnet}.{number}.0/24",
                   "--service-dns", "off", "--service-socket", self.socket]
        self.ip = ip
        self.process: Process = stage.start(data.name, command, data.with_suffix(".log"))

        def is_ready() -> bool:
            self.process.check()
            return Route(f"{ip}:9901", data.name).has_status("/ready", 200)
        wait_for(f"{data.name} is ready", is_ready, seconds=60)

    def command(self, *arguments: str) -> str:
        return Route("", self.data.name).run(self.skein, *arguments, "--data-dir", self.data)

    def wrapper(self, service: str, *flags: str) -> list[str]:
        return [self.skein, "run", service, "--socket", self.socket, *flags, "--"]


def measure_calls(run: Run) -> Section:
    """One call through both nodes, with mutual TLS and a policy."""
    folder, upstream = run.folder("services"), free_port()
    with run.stage() as stage:
        routes = {OURS: start_services(run, stage, folder, upstream)}
        if run.tools.has("Envoy"):
            web, api = Sidecar("web"), Sidecar("api")
            web.call(api, upstream, PATH_PREFIX)
            processes = [sidecar.start(run, stage, folder) for sidecar in (web, api)]
            routes["Envoy"] = Route(f"127.0.0.1:{web.outbound_port}", "api", [], processes)
        for name, route in routes.items():
            _check(name, route)
        closed = _rounds(run, "CPU", routes, partial(_closed_loop, run))
        routes["direct"] = Route(f"127.0.0.1:{upstream}", "api")
        paced = _rounds(run, "latency", routes, partial(_fixed_rate, run))
    added = {name: [{"p99": one["p99_ms"] - base["p99_ms"]} for one, base in zip(each, paced["direct"], strict=True)]
             for name, each in paced.items() if name != "direct"}
    rate = f"at {FIXED_RATE:,} calls/s"
    return Section("a call between two services", ["direct", "Envoy"], [
        _with_goal(_figure("CPU per call, both hops", "µs", closed, "cpu"), closed, "cpu", 0.35),
        _figure("calls", "1/s", closed, "per_second"),
        _figure(f"p50 {rate}", "ms", paced, "p50_ms"),
        _figure(f"p99 {rate}", "ms", paced, "p99_ms"),
        _with_goal(_figure(f"added p99 {rate}", "ms", added, "p99"), added, "p99", 0.5),
    ])


def measure_isolation(run: Run) -> Section:
    """The same call through the same nodes, with both services isolated, and with neither."""
    folder, routes = run.folder("isolation"), {}
    callees = {SHARED: "api", OURS: "isolated-api"}
    resources = [_service("web"), *(it for name in callees.values() for it in (_service(name), _policy("web", name)))]
    with run.stage() as stage:
        server, agent = _mesh(run, stage, folder, resources)
        for mode, name in callees.items():
            flags, endpoint = (["--isolate"], name) if mode == OURS else ([], server.proxy)
            port = free_port()
            instance = _start_instance(run, stage, folder, port, agent.wrapper(name, "--port", str(port), *flags))
            processes = [server.process, agent.process, instance]
            routes[mode] = Route(endpoint, name, server.wrapper("web", *flags), processes)
            _check(mode, routes[mode])
        loads = {"kept open": [], "one per call": ["-HConnection: close"]}
        found = {name: _rounds(run, name, routes, partial(_closed_loop, run, flags=it)) for name, it in loads.items()}
    figures = [_figure(f"CPU per call, connections {name}", "µs", it, "cpu_with_client") for name, it in found.items()]
    return Section("isolated services", [SHARED], [it.reach(f"≤ 1.1 × {SHARED}", 1.1, of=SHARED) for it in figures])


def measure_memory(run: Run) -> Section:
    """Fifty services on one machine, each of which has called the next."""
    folder = run.folder("sidecars")
    names = [f"s{index}" for index in range(SERVICES)]
    calls = list(zip(names, [*names[1:], names[0]], strict=True))
    with run.stage() as stage:
        _, agent = _mesh(run, stage, folder, [*map(_service, names), *(_policy(*call) for call in calls)])
        ports, wrappers = {}, []
        for name in names:
            ports[name] = port = free_port()
            wrappers.append(_start_instance(run, stage, folder, port, agent.wrapper(name, "--port", str(port))))
        for caller, callee in calls:
            _check(OURS, Route(agent.proxy, callee, agent.wrapper(caller)))
        time.sleep(SETTLE)
        reapers = [_reaper(wrapper) for wrapper in wrappers]
        parts = {"the node": _memory([agent.process]), f"{SERVICES} × skein run": _memory(wrappers),
                 f"{SERVICES} × run-reaper": _memory([], reapers)}
        totals = {OURS: _memory([agent.process, *wrappers], reapers)}
        if run.tools.has("Envoy"):
            totals["Envoy"] = _sidecar_memory(run, stage, folder, calls, ports)
    figures = []
    for field in ("Pss", "Rss"):
        total = Figure(f"{field.upper()}: total", "MB", {name: memory[field] for name, memory in totals.items()})
        figures.append(total.reach("≤ 0.05 × Envoy", 0.05, of="Envoy"))
        figures += [Figure(f"{field.upper()}: {part}", "MB", {OURS: memory[field]}) for part, memory in parts.items()]
    return Section(f"{SERVICES} services on one machine", ["Envoy"], figures)


def train(run: Run, seconds: int) -> None:
    """Makes service calls for `bench/pgo`."""
    with run.stage() as stage:
        route = start_services(run, stage, run.folder("services"), free_port())
        _check(OURS, route)
        for _ in range(seconds):
            _closed_loop(run, route)


def start_services(run: Run, stage: Stage, folder: pathlib.Path, upstream: int, content: str = CONTENT) -> Route:
    """Starts `api` on an agent, and returns the route to it from `web` on a server."""
    server, agent = _mesh(run, stage, folder, [_service("web"), _service("api"), _policy("web", "api")])
    _start_instance(run, stage, folder, upstream, agent.wrapper("api", "--port", str(upstream)), content)
    return Route(server.proxy, "api", server.wrapper("web"), [server.process, agent.process])


def _proxy_port(unused_ip: str) -> int:
    """A node's proxy port, which is privileged if its user may bind such a port."""
    with socket.socket() as probe:
        try:
            probe.bind((unused_ip, 949))
        except PermissionError:
            return 7949
    return 949


def _service(name: str) -> Json:
    return {"kind": "Service", "name": name}


def _policy(caller: str, callee: str) -> Json:
    allow = [{"from": [caller], "methods": ["GET"], "path_prefix": PATH_PREFIX}]
    return {"kind": "Authorization", "name": callee, "service": callee, "allow": allow}


def _mesh(run: Run, stage: Stage, folder: pathlib.Path, resources: list[Json]) -> tuple[Node, Node]:
    """A server and an agent, both with this config."""
    server = Node(run, stage, folder / "server", 1, "init")
    token = server.command("token", "create", "--role", "agent").strip()
    agent = Node(run, stage, folder / "agent", 2, "join", token)
    config = folder / "config.yaml"
    config.write_text("\n---\n".join(map(json.dumps, resources)))
    server.command("apply", "-f", str(config), "--wait")
    return server, agent


def _start_instance(run: Run, stage: Stage, folder: pathlib.Path, port: int, wrapper: list[str],
                    content: str = CONTENT) -> Process:
    """Starts nginx under `skein run`, and returns the latter."""
    own = folder / f"instance-{port}"
    own.mkdir()
    config = own / "nginx.conf"
    config.write_text(proxies.UPSTREAM.format(folder=own, port=port, content=content))
    command = [*wrapper, run.tools.need("nginx"), "-p", own, "-c", config, "-g", "master_process off;"]
    process: Process = stage.start("skein run", command, own / "log")
    if "--isolate" not in wrapper:
        wait_for("an instance listens", lambda: process.check() or proxies.answers(f"http://127.0.0.1:{port}/"))
    return process


def _check(name: str, route: Route) -> None:
    """Waits until the route works, and verifies that it enforces the policy."""
    wait_for(f"a response from {route.service} through {name}", partial(route.has_status, PATH, 200))
    if not route.has_status("/admin", 403):
        raise BenchError(f"{name} does not deny a call to {route.service} that the policy does not allow")


def _sidecar_memory(run: Run, stage: Stage, folder: pathlib.Path, calls: list[tuple[str, str]],
                    ports: dict[str, int]) -> dict[str, float]:
    sidecars = {name: Sidecar(name) for name in ports}
    for caller, callee in calls:
        sidecars[caller].call(sidecars[callee], ports[callee], PATH_PREFIX)
    processes = [sidecar.start(run, stage, folder) for sidecar in sidecars.values()]
    for caller, callee in calls:
        _check("Envoy", Route(f"127.0.0.1:{sidecars[caller].outbound_port}", callee))
    time.sleep(SETTLE)
    return _memory(processes)


def _reaper(wrapper: Process) -> int:
    """The id of the helper process that `skein run` keeps beside its command."""
    for pid in family(wrapper.pid):
        if pathlib.Path(f"/proc/{pid}/comm").read_text() == "run-reaper\n":
            return int(pid)
    raise BenchError("skein run has no run-reaper")


def _memory(processes: list[Process], helpers: Sequence[int] = ()) -> dict[str, float]:
    """The sum in MB, without other children. PSS counts a page that they share once, and RSS once for each."""
    for process in processes:
        process.check()
    pids = [*(process.pid for process in processes), *helpers]
    text = "".join(pathlib.Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids)
    return {field: sum(map(int, re.findall(rf"^{field}: +(\d+) kB", text, re.M))) * 1024 / 1e6
            for field in ("Pss", "Rss")}


def _rounds(run: Run, what: str, routes: dict[str, Route], load: Callable[[Route], dict[str, float]]) -> Rounds:
    """Alternates between the routes in rounds of one second, after one for warming up."""
    found: Rounds = {name: [] for name in routes}
    rounds = run.rounds * SHORT_ROUNDS
    for index in range(rounds + 1):
        run.say(f"services, {what}: round {index} of {rounds}")
        for name in sorted(routes, reverse=index % 2 == 1):
            found[name].append(undisturbed(partial(load, routes[name]), run.say))
    return {name: each[1:] for name, each in found.items()}


def _closed_loop(run: Run, route: Route, flags: Sequence[str] = ()) -> dict[str, float]:
    before, client_before = cpu_seconds(route.processes), _cpu_of_finished_children()
    output = route.run(run.tools.need("wrk"), "-t1", "-c64", "-d1s", *flags, *route.request(PATH))
    used, client = cpu_seconds(route.processes) - before, _cpu_of_finished_children() - client_before
    requests, rate = re.search(r"([1-9]\d*) requests in", output), re.search(r"Requests/sec:\s+([\d.]+)", output)
    if not requests or not rate or "Non-2xx" in output or "Socket errors" in output:
        raise BenchError(f"wrk reported errors for {route.endpoint}:\n{output}")
    millions = int(requests[1]) / 1e6
    return {"cpu": used / millions, "cpu_with_client": (used + client) / millions, "per_second": float(rate[1])}


def _cpu_of_finished_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _fixed_rate(run: Run, route: Route) -> dict[str, float]:
    output = route.run(run.tools.load_program, "requests", "--endpoint", route.endpoint, "--path", PATH,
                       "--host", f"{route.service}.skein", "--rate", FIXED_RATE, "--seconds", 1)
    return dict(json.loads(output))


def _figure(name: str, unit: str, found: Rounds, field: str) -> Figure:
    return Figure(name, unit, {proxy: medians(each)[field] for proxy, each in found.items()})


def _with_goal(figure: Figure, found: Rounds, field: str, most: float) -> Figure:
    goal = f"≤ {most} × Envoy"
    if "Envoy" not in found:
        figure.reach(goal, most, of="Envoy")
        return figure
    # Noise can make Envoy look as fast as a direct call. Such a round counts against Skein.
    ratios = [ours[field] / theirs[field] if theirs[field] > 0 else math.inf
              for ours, theirs in zip(found[OURS], found["Envoy"], strict=True)]
    figure.reach_by_rounds(goal, ratios, most)
    return figure
