"""The dashboard's views, and the commands that report failing endpoints."""

import contextlib
import http.client
import json
import socket
import statistics
import subprocess
import time
from functools import partial

from .. import dashboard, members, proxies
from ..cost.servers import START_SECONDS, Servers
from ..process import BenchError, free_port, wait_for
from ..run import Run
from ..table import OURS, Figure, Section
from .meter import Meter, apply, repeat, request

SMALL, LARGE = 20, 2_000
VIEWS = ["overview", "graph", "graph?search=c1", "endpoints", "top", "instances", "services", "errors", "events",
         "doctor", "certificates", "config", "history", "version?version={old}", "diff?from={old}&to={new}",
         "rollouts", "impact", "explain?url=http://c1:{port}/", "xds"]
PROBE_SECONDS = 5


def measure_views(run: Run) -> Section:
    """One server, on which each cluster has a host of its own and has just had a request."""
    small, large = (_views(run, clusters) for clusters in (SMALL, LARGE))
    return _section("a view, with 2,000 clusters", "clusters", small, large)


def measure_failing(run: Run) -> Section:
    """Each cluster has one endpoint, which refuses the connections of its health check."""
    small, large = (_commands(run, clusters) for clusters in (SMALL, LARGE))
    return _section("a command, with 2,000 failing endpoints", "endpoints", small, large)


def _section(title: str, unit: str, small: dict[str, float], large: dict[str, float]) -> Section:
    other = f"{SMALL} {unit}"
    figures = [Figure(name, "ms", {other: small[name] / 1000, OURS: large[name] / 1000}) for name in large]
    return Section(title, [other], figures)


def _views(run: Run, clusters: int) -> dict[str, float]:
    with Servers(run.folder("views"), proxies.Job()) as servers:
        node, process = servers.node(run.tools.skein, ())
        apply(node, dashboard._config(node.proxy_port, free_port(), clusters, members.PROXY_IPS[:1]))
        apply(node, "{kind: Service, name: second-version}")
        meter, admin = Meter(run, process), http.client.HTTPConnection(node.admins[0], timeout=60)
        servers.callback(admin.close)
        first = []
        for _ in range(run.rounds):
            refresh_ms = json.loads(request(admin, "/ui/api/overview")[1])["origin"]["refresh_ms"]
            with contextlib.closing(http.client.HTTPConnection(node.proxies()[0], timeout=30)) as proxy:
                for number in range(clusters):
                    request(proxy, "/", headers={"host": f"c{number}"})
            time.sleep(refresh_ms / 1000)
            first.append(1e6 * meter.seconds(partial(request, admin, "/ui/api/overview")))
        found = {"overview, with new reports": statistics.median(first)}
        new, old, *_ = (it["version"] for it in json.loads(request(admin, "/ui/api/history")[1])["versions"])
        for view in VIEWS:
            path = "/ui/api/" + view.format(port=node.proxy_port, old=old, new=new)
            name = view.partition("?")[0] if "{" in view else view
            found[name] = meter.micros(repeat(20, partial(request, admin, path)))
    return found


def _commands(run: Run, clusters: int) -> dict[str, float]:
    with Servers(run.folder("failing"), proxies.Job()) as servers, socket.socket() as closed:
        # Bound but not listening, so no other program has this port.
        closed.bind(("127.0.0.1", 0))
        node, process = servers.node(run.tools.skein, ())
        endpoints, probe = [f"127.0.0.1:{closed.getsockname()[1]}"], {"tcp": True, "every": f"{PROBE_SECONDS}s"}
        resources = ({"kind": "Cluster", "name": f"c{it}", "endpoints": endpoints, "probe": probe}
                     for it in range(clusters))
        apply(node, "\n---\n".join(map(json.dumps, resources)))

        def all_fail() -> bool:
            view = json.loads(dashboard._get(node.admins[0], "/ui/api/endpoints?state=unhealthy&limit=0"))
            return bool(view["omitted"] == clusters)
        wait_for("every endpoint is unhealthy", all_fail, START_SECONDS, 1)
        meter = Meter(run, process, idle_seconds=PROBE_SECONDS)

        def command(name: str) -> None:
            arguments = [run.tools.skein, name, "--endpoints", node.clients[0]]
            done = subprocess.run(arguments, capture_output=True, text=True, check=False)
            # `doctor` exits with 1 when it finds a problem.
            if done.returncode > 1 or "c1" not in done.stdout:
                raise BenchError(f"skein {name}: {done.stdout}{done.stderr}")

        def with_new_reports(name: str) -> float:
            view = json.loads(dashboard._get(node.admins[0], "/ui/api/overview"))
            time.sleep(view["origin"]["refresh_ms"] / 1000)
            return 1e6 * meter.seconds(partial(command, name))
        return {f"skein {name}": statistics.median(with_new_reports(name) for _ in range(run.rounds))
                for name in ("endpoints", "doctor")}
