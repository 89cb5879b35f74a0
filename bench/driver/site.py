"""The rows for serving a site: static files and HTTP/3."""

import dataclasses
import random
import subprocess
import time

from .http import _second_by_second, _values
from .proxies import Job
from .run import Run
from .table import OURS, Figure, Section

# Name: the size in bytes, and the number of connections.
FILES = {"10 kB": (10_000, 64), "10 MB": (10_000_000, 4)}
# Skein caches no file that is younger, because a second write could leave its timestamps unchanged.
SETTLE_SECONDS = 3
# Formatting the requests in advance keeps wrk from limiting the rate.
RANDOM_ORDER = """
local requests = {}
function init()
  for path in io.lines("PATHS") do requests[#requests + 1] = wrk.format(nil, path) end
end
function request() return requests[math.random(#requests)] end
"""
NEVER_REPEATED = """
math.randomseed(os.time())
function request() return wrk.format(nil, "/orders/" .. math.random(1e9)) end
"""


@dataclasses.dataclass
class Load:
    """A site of files of one size, and what wrk requests from it."""

    name: str
    files: list[str]
    size: int = 2_000
    # The default requests the files in random order.
    script: str = RANDOM_ORDER
    falls_back: bool = False
    fails: bool = False
    # The goal, as a multiple of nginx's CPU.
    most: float | None = None


def measure_site(run: Run) -> Section:
    """Many small files, and a larger one."""
    return _measure(run, "site", "a site's files", [
        Load("1,000 files of 2 kB", [f"/{at}.html" for at in range(1_000)], most=1.2),
        Load("one file of 100 kB", ["/app.js"], size=100_000, most=1.5),
    ])


def measure_misses(run: Run) -> Section:
    """One path that names no file."""
    script = 'wrk.path = "/orders/7"'
    return _measure(run, "misses", "a path without a file", [
        Load("a missing file", ["/index.html"], script=script, fails=True, most=1.2),
        Load("files, then an upstream", ["/index.html"], script=script, falls_back=True, most=1.2),
    ])


def measure_large_site(run: Run) -> Section:
    """Sites that make a cache work harder."""
    deep = ["".join(f"/{digit}" for digit in f"{at:03}") + "/a/b/c/d/index.html" for at in range(1_000)]
    return _measure(run, "large-site", "larger sites", [
        Load("20,000 files of 2 kB", [f"/{at % 100}/{at}.html" for at in range(20_000)]),
        Load("1,000 files, each in its own directory at depth 7", deep),
    ])


def measure_uncached(run: Run) -> Section:
    """Loads that no cache of Skein's size can serve."""
    return _measure(run, "uncached", "loads beyond the cache", [
        Load("2,000 files of 100 kB", [f"/{at}.jpg" for at in range(2_000)], size=100_000),
        Load("files, then an upstream, for new paths", ["/index.html"], script=NEVER_REPEATED, falls_back=True),
    ])


def _measure(run: Run, row: str, title: str, loads: list[Load]) -> Section:
    figures = []
    for at, load in enumerate(loads):
        folder, content = run.folder(f"{row}-{at}"), random.Random(0).randbytes(load.size)
        for name in load.files:
            file = folder / f"www{name}"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content)
        (folder / "paths").write_text("\n".join(load.files))
        (folder / "load.lua").write_text(load.script.replace("PATHS", str(folder / "paths")))
        time.sleep(SETTLE_SECONDS)
        job = Job(root=str(folder / "www"), file=load.files[0][1:], script=str(folder / "load.lua"),
                  falls_back=load.falls_back, fails=load.fails, names=("nginx", OURS))
        _, cpu = _second_by_second(run, folder.name, job, {"nginx": load.most} if load.most else {})
        cpu.name = f"{load.name}: {cpu.name}"
        figures.append(cpu)
    return Section(title, ["nginx"], figures)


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
