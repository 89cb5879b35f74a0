"""What a new xDS client and a change cost the server, with a small and a large config."""

import base64
import contextlib
import http.client
import itertools
import json
import time
from collections.abc import Callable, Sequence
from functools import partial

from .. import proxies
from ..cost.servers import Servers
from ..features import Json
from ..process import Process, free_port
from ..run import Run
from ..table import OURS, Figure, Section
from . import ads
from .meter import Meter, apply, repeat, request

NO_XDS = "no xDS port"
SIZES, CLIENTS, ROUND_CHANGES = (20, 2_000), 10, 5
# For the acknowledgements, and for what the node does after it has sent a change.
SETTLE_SECONDS = 0.1


def measure(run: Run) -> Section:
    """Each cluster has a host of its own. The other side is the same write to a server without `--xds-addr`."""
    figures = []
    for clusters in SIZES:
        with Servers(run.folder("xds"), proxies.Job()) as servers:
            process, writer = _start(run, servers, clusters, [])
            meter = Meter(run, process)
            plain = {name: meter.micros(work) for name, work in writer.changes([]).items()}
        with Servers(run.folder("xds"), proxies.Job()) as servers:
            address = f"127.0.0.1:{free_port()}"
            process, writer = _start(run, servers, clusters, ["--xds-addr", address])
            # The first client waits until the config is translated.
            _visit(address, is_delta=True)
            meter = Meter(run, process)
            for protocol, is_delta in (("state of the world", False), ("delta", True)):
                clients = [ads.Client(address, is_delta) for _ in range(CLIENTS)]
                found = {"a new client": meter.micros(repeat(3, partial(_visit, address, is_delta)))}
                found |= {name: meter.micros(work) for name, work in writer.changes(clients).items()}
                for client in clients:
                    client.stream.close()
                for name, micros in found.items():
                    values = {OURS: micros / 1000} | ({NO_XDS: plain[name] / 1000} if name in plain else {})
                    figures.append(Figure(f"{clusters:,} clusters, {protocol}: {name}", "ms", values))
    return Section(f"xDS, with {CLIENTS} clients", [NO_XDS], figures)


class Writer:
    """Changes one resource at a time."""

    def __init__(self, connection: http.client.HTTPConnection) -> None:
        self.connection, self.versions = connection, itertools.count(1)

    def changes(self, clients: Sequence[ads.Client]) -> dict[str, Callable[[], int]]:
        return {"a changed endpoint": repeat(ROUND_CHANGES, partial(self._change, _cluster, ads.ENDPOINTS, clients)),
                "a changed route": repeat(ROUND_CHANGES, partial(self._change, _host, ads.ROUTES, clients))}

    def _change(self, make: Callable[[int, int], Json], kind: bytes, clients: Sequence[ads.Client]) -> None:
        resource = make(0, next(self.versions))
        fields = {"key": f"/skein/config/default/{resource['kind']}/c0", "value": json.dumps(resource)}
        body = {name: base64.b64encode(text.encode()).decode() for name, text in fields.items()}
        request(self.connection, "/v3/kv/put", body)
        for client in clients:
            client.wait_for(kind)
        time.sleep(SETTLE_SECONDS)


def _start(run: Run, servers: Servers, clusters: int, flags: Sequence[str]) -> tuple[Process, Writer]:
    node, process = servers.node(run.tools.skein, (), flags)
    # Without `nodes`, it is translated for gRPC clients too. Nothing connects to it or to the endpoints.
    listener = {"kind": "Listener", "name": "edge", "bind": f"127.0.0.1:{free_port()}", "protocol": "http"}
    resources = [listener, *(make(number, 0) for number in range(clusters) for make in (_cluster, _host))]
    apply(node, "\n---\n".join(map(json.dumps, resources)))
    connection = servers.enter_context(contextlib.closing(http.client.HTTPConnection(node.clients[0], timeout=60)))
    return process, Writer(connection)


def _visit(address: str, is_delta: bool) -> None:
    with contextlib.closing(ads.Client(address, is_delta).stream):
        time.sleep(SETTLE_SECONDS)


def _cluster(number: int, version: int) -> Json:
    return {"kind": "Cluster", "name": f"c{number}", "endpoints": [f"127.0.0.1:{20_000 + version}"]}


def _host(number: int, version: int) -> Json:
    routes = [{"match": {"path_prefix": f"/v{version}"}, "to": f"c{number}"}]
    return {"kind": "VirtualHost", "name": f"c{number}", "domains": [f"c{number}.test"], "routes": routes}
