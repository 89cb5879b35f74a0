"""What a node is given to do so that the compiler learns which code is hot (`bench/pgo`).

Owns the mix. What it leaves out is optimised for size, so it is wider than what the rows measure: requests as
browsers send them, bodies, other statuses, connections that do not last. Measures nothing.
"""

import contextlib
import dataclasses
import re
import socket
import subprocess
from urllib.parse import urljoin

from . import gateway, members, services, store
from .process import BenchError, wait_for
from .proxies import Job, Lineup
from .table import OURS

SECONDS = 1

BROWSER = [f"-H{field}" for field in (
    "user-agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
    "accept: text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "accept-language: en-GB,en;q=0.5",
    "accept-encoding: gzip, deflate, br, zstd",
    "referer: https://shop.example.com/cart?step=2",
    "cookie: session=8f14e45fceea167a5a36dedd4bea2543; theme=dark",
    "sec-fetch-mode: navigate",
    "x-forwarded-for: 192.0.2.7",
)]
GRPC = ["-Hcontent-type: application/grpc", "-Hte: trailers"]
# Bytes of the upstream's files, by name.
FILES = {"small": 48, "page": 20_000, "large": 4_000_000}


def exercise(run):
    """All of it, about two minutes. Every node ends in order, which is when it writes its counts."""
    files = run.folder("files")
    for name, size in FILES.items():
        (files / name).write_bytes(bytes(size))
    # Also an empty message of gRPC, not compressed.
    (files / "message").write_bytes(bytes(5))
    short, long, message = (f"-d{files / name}" for name in ("small", "page", "message"))
    for front in ("http", "tls", "h2c", "h2"):
        with _node(run, front, Job(front=front)) as (load, port):
            for arguments in ([], [], BROWSER, ["-Hcontent-type: application/json", short], [long]):
                load(arguments)
            if front == "tls":
                run.tools.load("handshakes", "--endpoint", f"127.0.0.1:{port}", "--seconds", SECONDS)
        with _node(run, f"{front}-files", Job(front=front, file="page"), files) as (load, _):
            for name in ("page", "large", "missing"):
                load(BROWSER, f"/{name}")
    for name, job, arguments in (("log", Job(log=True), BROWSER),
                                 ("routes", Job(routes=2_000, clusters=400), BROWSER),
                                 ("grpc", Job(front="h2c", grpc=True), [*GRPC, message])):
        with _node(run, name, job) as (load, _):
            for _ in range(3):
                load(arguments)
    with _node(run, "tcp", Job(tcp=True, file="page"), files) as (load, _):
        load([])
    run.say("training: gateway features and service calls")
    gateway.train(run, 2 * SECONDS)
    services.train(run, 3 * SECONDS)
    _store(run)


@contextlib.contextmanager
def _node(run, name, job, files=None):
    """A node with this job: what loads it, by arguments of h2load and a path, and its port."""
    def load(arguments, path=job.path):
        clients = ["-c8", "-m16"] if job.h2 else ["--h1", "-c64"]
        command = [run.tools.need("h2load"), *clients, f"-D{SECONDS}", *arguments, urljoin(job.url(port), path)]
        out = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        good, missing, bad = map(int, re.search(r"(\d+) 2xx.* (\d+) 4xx, (\d+) 5xx", out).groups())
        if bad or not (missing if path == "/missing" else good):
            raise BenchError(f"training {name}: {path} is not answered as it should be:\n{out}")

    def listens():
        with socket.socket() as one:
            return one.connect_ex(("127.0.0.1", port)) == 0

    run.say(f"training: {name}")
    with run.stage() as stage:
        _, port = Lineup(run, stage, name, dataclasses.replace(job, names=(OURS,)), files).proxies[OURS]
        wait_for("the node listens", listens)
        yield load, port


def _store(run):
    """Each kind of call, watchers, and config that changes, on three members."""
    run.say("training: store")
    with run.stage() as stage:
        mesh = members.Skein(stage, run.tools, run.folder("store"))
        mesh.leader()
        for op, connections, clients in store.MODES:
            mesh.load("store", "--op", op, "--connections", connections, "--clients", clients,
                      "--seconds", 2 * SECONDS)
        for op in ("range", "snapshot"):
            mesh.load("store", "--op", op, "--connections", 1, "--clients", 1, "--seconds", SECONDS)
        mesh.load("watch", "--watchers", 1_000, "--streams", 8, "--keys", 10, "--seconds", 2 * SECONDS)
        mesh.load("config", "--proxies", ",".join(mesh.proxies()), "--runs", 20)
