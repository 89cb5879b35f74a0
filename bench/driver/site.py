"""The rows for serving a site: static files and HTTP/3."""

import random
import subprocess

from .http import _second_by_second, _values
from .proxies import Job
from .run import Run
from .table import OURS, Figure, Section

# Name: the size in bytes, and the number of connections.
FILES = {"10 kB": (10_000, 64), "10 MB": (10_000_000, 4)}


def measure_files(run: Run) -> Section:
    """A small and a large file from the page cache, over HTTP/1.1 without and with TLS."""
    root, figures = run.folder("www"), []
    for name, (size, connections) in FILES.items():
        (root / f"{size}.bin").write_bytes(random.Random(0).randbytes(size))
        for front, label in (("http", name), ("tls", f"{name} over TLS")):
            job = Job(front=front, root=str(root), file=f"{size}.bin", connections=connections, names=("nginx", OURS))
            _, cpu = _second_by_second(run, f"files-{size}-{front}", job, {"nginx": 1.2})
            cpu.name = f"{label}: {cpu.name}"
            figures.append(cpu)
    return Section("static files", ["nginx"], figures)


def measure_http3(run: Run) -> Section:
    """HTTP/3 from the clients, and HTTP/1.1 to the upstream."""
    build = subprocess.run([run.tools.need("nginx"), "-V"], capture_output=True, text=True, check=True).stderr
    peers = ["nginx", "Envoy"] if "http_v3_module" in build else ["Envoy"]
    notes = [] if "nginx" in peers else ["This nginx has no HTTP/3; Debian 13's does."]
    found, cpu = _second_by_second(run, "h3", Job(front="h3", names=(*peers, OURS)), {"nginx": 1.2, "Envoy": 0.5})
    rate = Figure("requests", "1/s", _values(found, "per_second"))
    return Section("HTTP/3 in, HTTP/1.1 out, 8 connections of 16 streams", peers, [cpu, rate], notes)
