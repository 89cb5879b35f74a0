"""The row for one HTTP/2 stream over a long round trip, in a network namespace of its own. Needs root."""

import concurrent.futures
import ctypes
import dataclasses
import itertools
import multiprocessing
import pathlib
import statistics
from functools import partial

from . import lossy, proxies, sink
from .process import BenchError, Stage, free_port, wait_for
from .run import Run
from .services import PATH, PATH_PREFIX, Node, Route, start_services
from .sidecars import Sidecar
from .table import OURS, Figure, Section

ROUND_TRIP_SECONDS = 0.1
BODY_BYTES = 100_000_000
# With Linux's default of 4 MiB for sending, TCP would limit both proxies before HTTP/2 does.
TCP_BUFFERS = f"4096 131072 {64 << 20}"
# The link loses nothing, so Reno stays in slow start. Other algorithms, and metrics that connections inherit from
# undelayed ones, add noise that is larger than the difference between the proxies.
TCP_SETTINGS = {"rmem": TCP_BUFFERS, "wmem": TCP_BUFFERS, "congestion_control": "reno", "no_metrics_save": "1"}
SERVICE_PORT = 7948
CLONE_NEWNET = 0x40000000

# The nodes of the services have the first two.
_node_numbers = itertools.count(3)


@dataclasses.dataclass
class Transfer:
    """One figure: the route through each proxy, the ports of the long link, and curl's options."""

    name: str
    routes: dict[str, Route]
    delayed_ports: list[int]
    options: list[str] = dataclasses.field(default_factory=list)

    def megabytes_per_second(self, proxy: str) -> float:
        route = self.routes[proxy]
        output = route.run("curl", "-sSf", "--noproxy", "*", "-m120", "-o/dev/null", *self.options,
                           "-w%{size_upload} %{size_download} %{time_total}", *route.request(PATH))
        sent, received, seconds = map(float, output.split())
        if sent + received != BODY_BYTES or seconds < 2 * ROUND_TRIP_SECONDS:
            raise BenchError(f"{self.name} through {proxy} was incomplete or not delayed: {output}")
        return BODY_BYTES / 1e6 / seconds


def measure(run: Run) -> Section:
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child:
        return child.submit(_measure_isolated, run).result()


def _measure_isolated(run: Run) -> Section:
    if ctypes.CDLL(None).unshare(CLONE_NEWNET) != 0:
        raise BenchError("cannot create a network namespace; run this row as root")
    lossy.start_loopback()
    for name, value in TCP_SETTINGS.items():
        pathlib.Path(f"/proc/sys/net/ipv4/tcp_{name}").write_text(value)
    body = run.folder("long-link") / "body"
    body.write_bytes(bytes(BODY_BYTES))
    body.chmod(0o644)
    with run.stage() as stage:
        transfers = [start(run, stage, body) for start in (_upload, _download, _service_call)]
        with lossy.delaying([port for it in transfers for port in it.delayed_ports], ROUND_TRIP_SECONDS / 2):
            figures = [_figure(run, transfer) for transfer in transfers]
    return Section(f"one HTTP/2 stream, {ROUND_TRIP_SECONDS * 1000:.0f} ms round trip", ["Envoy"], figures)


def _figure(run: Run, transfer: Transfer) -> Figure:
    for route in transfer.routes.values():
        wait_for(f"{route.endpoint} serves", partial(route.has_status, f"{PATH}?empty", 200))
    rates: dict[str, list[float]] = {proxy: [] for proxy in transfer.routes}
    for proxy in [*rates] * run.rounds:
        run.say(f"{transfer.name} through {proxy}")
        rates[proxy].append(transfer.megabytes_per_second(proxy))
        run.say(f"{rates[proxy][-1]:.1f} MB/s")
    figure = Figure(transfer.name, "MB/s", {proxy: statistics.median(each) for proxy, each in rates.items()})
    figure.reach("≥ 0.8 × Envoy", 0.8, of="Envoy", at_least=True)
    return figure


def _upload(run: Run, stage: Stage, body: pathlib.Path) -> Transfer:
    upstream = free_port()
    sink.start(upstream)
    routes = _start_proxies(run, stage, run.folder("long-upload"), proxies.Job(), upstream)
    ports = [int(route.endpoint.rpartition(":")[2]) for route in routes.values()]
    return Transfer("upload from a client", routes, ports, ["--http2-prior-knowledge", f"-T{body}"])


def _download(run: Run, stage: Stage, body: pathlib.Path) -> Transfer:
    folder, upstream = run.folder("long-download"), free_port()
    config = folder / "nginx.conf"
    config.write_text(proxies.UPSTREAM.format(folder=folder, port=f"{upstream} http2", content=_serving(body)))
    stage.start("upstream", [run.tools.need("nginx"), "-p", folder, "-c", config], folder / "upstream.log")
    routes = _start_proxies(run, stage, folder, proxies.Job(grpc=True), upstream)
    return Transfer("download from an h2 cluster", routes, [upstream])


def _service_call(run: Run, stage: Stage, body: pathlib.Path) -> Transfer:
    folder, upstream = run.folder("long-services"), free_port()
    routes = {OURS: start_services(run, stage, folder, upstream, _serving(body))}
    web, api = Sidecar("web"), Sidecar("api")
    if run.tools.has("Envoy"):
        web.call(api, upstream, PATH_PREFIX)
        for sidecar in (web, api):
            sidecar.start(run, stage, folder)
        routes["Envoy"] = Route(f"127.0.0.1:{web.outbound_port}", "api")
    return Transfer("download between services", routes, [SERVICE_PORT, api.inbound_port])


def _serving(body: pathlib.Path) -> str:
    return f"if ($args = empty) {{ return 200; }} root {body.parent}; try_files /{body.name} =404;"


def _start_proxies(run: Run, stage: Stage, folder: pathlib.Path, job: proxies.Job, upstream: int) -> dict[str, Route]:
    ports, config = {OURS: free_port()}, folder / "skein.yaml"
    config.write_text(proxies.skein(job, folder, ports[OURS], upstream))
    Node(run, stage, folder / "skein", next(_node_numbers), "init").command("apply", "-f", str(config), "--wait")
    if run.tools.has("Envoy"):
        ports["Envoy"], config = free_port(), folder / "envoy.yaml"
        config.write_text(proxies.envoy(job, folder, ports["Envoy"], upstream))
        command = [run.tools.need("Envoy"), "--concurrency", "1", "--disable-hot-restart", "-c", config]
        stage.start("Envoy", command, folder / "envoy.log")
    return {name: Route(f"127.0.0.1:{port}", "api") for name, port in ports.items()}
