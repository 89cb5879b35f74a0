"""The rows of the proxy: what a request, a handshake, a byte and an idle connection cost, one worker
each.

Owns the loads. Proxies take turns, several rounds, so that whatever else the machine does meets all
of them; the figures are medians.
"""

import concurrent.futures
import functools
import re
import socket
import subprocess
import time
import urllib.parse

from .process import (BenchError, apart, busy_seconds, cpu_seconds, family, in_real_time, pin, resident_mb,
                      stalls, undisturbed, wait_for)
from .proxies import IDLE, Job, Lineup
from .run import Run
from .table import OURS, Figure, Section, medians, percentile

PEERS = ["nginx", "HAProxy", "Envoy"]
SETTLE = 15
# So many rounds of a second stand for one of the others.
SHORT_ROUNDS = 20
# Bytes of a large body.
LARGE = 100_000_000


def measure_log(run):
    """HTTP/1.1, 48 bytes, 64 connections, with a line of JSON for each request."""
    found, cpu = _second_by_second(run, "log", Job(log=True), {"nginx": 1.2, "Envoy": 0.4})
    return Section("HTTP/1.1 with an access log", PEERS, [cpu, *_rates(found)])


def measure_tls(run):
    """TLS 1.3 in front, connections kept; then a connection for each request."""
    found = _closed_loop(run, "tls", Job(front="tls"))
    cpu = _cpu(found).reach("≤ 1.2 × nginx", 1.2, of="nginx").reach("≤ 0.4 × Envoy", 0.4, of="Envoy")
    with run.stage() as stage:
        lineup = Lineup(run, stage, "handshakes", Job(front="tls"))
        anew = _rounds(run, lineup, lambda process, port: _with_cpu(process, lambda seconds: run.tools.load(
            "handshakes", "--endpoint", f"127.0.0.1:{port}", "--seconds", seconds), run.seconds))
    per_second = {name: 1e6 / one["cpu"] for name, one in anew.items()}
    handshakes = Figure("connections with one request, per CPU second", "1/s", per_second)
    handshakes.reach("≥ nginx", 1, of="nginx", at_least=True)
    return Section("HTTP/1.1 over TLS 1.3, P-256", PEERS, [cpu, *_rates(found, has_p99=False), handshakes])


def measure_h2(run):
    """HTTP/2 in front, plain and over TLS, HTTP/1.1 behind."""
    figures = []
    for front, words in (("h2c", "plain"), ("h2", "over TLS 1.3")):
        found, cpu = _second_by_second(run, front, Job(front=front), {"HAProxy": 1.3, "Envoy": 0.4})
        cpu.name = f"{words}: {cpu.name}"
        figures += [cpu, Figure(f"{words}: requests", "1/s", _values(found, "per_second"))]
    return Section("HTTP/2 in, HTTP/1.1 out, 8 connections of 16 streams", PEERS, figures)


def measure_h2_upstream(run: Run) -> Section:
    """HTTP/2 on both sides, before two servers that write their responses differently."""
    figures = []
    for server in ("nginx", "nghttpd"):
        job = Job(front="h2c", h2_upstream=server, names=("HAProxy", OURS))
        found, cpu = _second_by_second(run, f"h2-{server}", job, {"HAProxy": 0.8})
        cpu.name = f"before {server}: {cpu.name}"
        figures += [cpu, Figure(f"before {server}: requests", "1/s", _values(found, "per_second"))]
    return Section("HTTP/2 on both sides, 8 connections of 16 streams", ["HAProxy"], figures)


def measure_mixed(run):
    """HTTP/1.1 and HTTP/2 at once, each asking for all that the worker has: whether one of them starves."""
    def both(url, seconds):
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            streams = pool.submit(_h2load, run, url, seconds)
            found = _wrk(run, url, seconds)
            return {**found, "requests": found["requests"] + streams.result()["requests"],
                    "h2_per_second": streams.result()["per_second"]}

    with run.stage() as stage:
        lineup = Lineup(run, stage, "mixed", Job(front="h2"))
        found = _rounds(run, lineup, lambda process, port: _with_cpu(
            process, lambda seconds: both(lineup.job.url(port), seconds), run.seconds))
    shown = (("HTTP/2: requests", "1/s", "h2_per_second"), ("HTTP/1.1: requests", "1/s", "per_second"),
             ("HTTP/1.1: p50", "ms", "p50"), ("HTTP/1.1: p99", "ms", "p99"))
    figures = [Figure(words, unit, _values(found, field)) for words, unit, field in shown]
    shares = {name: 100 * one["per_second"] / (one["per_second"] + one["h2_per_second"]) for name, one in found.items()}
    figures.append(Figure("HTTP/1.1: share of the responses", "%", shares))
    return Section("64 connections of HTTP/1.1 beside 128 streams of HTTP/2", PEERS, [_cpu(found), *figures])


def measure_grpc(run):
    """Unary calls: HTTP/2 and trailers on both sides."""
    with run.stage() as stage:
        lineup = Lineup(run, stage, "grpc", Job(front="h2c", grpc=True))
        message = lineup.folder / "message"
        # An empty message, not compressed.
        message.write_bytes(bytes(5))
        call = [f"-d{message}", "-Hcontent-type: application/grpc", "-Hte: trailers"]
        for name, (_, port) in lineup.proxies.items():
            wait_for(f"a call through {name}", lambda: _succeeds(run, lineup.job.url(port), call))
        found = _rounds(run, lineup, lambda process, port: _with_cpu(
            process, lambda seconds: _h2load(run, lineup.job.url(port), seconds, call),
            run.seconds))
    cpu = _cpu(found, "CPU per call").reach("≤ 0.4 × Envoy", 0.4, of="Envoy")
    cpu.reach("≤ HAProxy", 1, of="HAProxy")
    return Section("gRPC unary calls, 8 connections of 16 streams", PEERS,
                   [cpu, Figure("calls", "1/s", _values(found, "per_second"))])


def measure_pace(run):
    """HTTP/1.1 at half of what nginx can do, whoever is late.

    The proxies have a core of their own. Where load and upstream could share it, the kernel puts all on one now
    and then, for seconds, and that alone decided who was late. The load is its own upstream: two processes would take
    turns at the other core, by slices of milliseconds. So does any other task of the machine, and then the tail is its
    doing: so all is measured once more with the priority of real time; and then with stalls that are the same for all."""
    run.tools.need("HAProxy")
    with run.stage() as stage, apart() as own_core:
        lineup = Lineup(run, stage, "pace", Job(names=("nginx", "HAProxy", OURS)))
        for process, _ in lineup.proxies.values():
            for pid in family(process.pid):
                pin(pid, own_core)
        top = _wrk(run, lineup.job.url(lineup.proxies["nginx"][1]), run.seconds)["per_second"]
        rate = round(top / 2, -2)
        lineup.origin.stop()
        del lineup.proxies["nginx"]
        figures, notes = _tails(run, lineup, rate, "as any task", 50), []
        with in_real_time(process for process, _ in lineup.proxies.values()) as is_allowed:
            if is_allowed:
                figures += _tails(run, lineup, rate, "before other tasks", 50)
                with stalls(own_core(None), lasting=0.003, every=0.1):
                    figures += _tails(run, lineup, rate, "with stalls of 3 ms", 10)
            else:
                notes.append("Not measured before other tasks: that needs root, or `ulimit -r 1`.")
    return Section(f"HTTP/1.1, {rate:,.0f} requests/s", ["HAProxy"], figures, notes)


def _tails(run, lineup, rate, words, many):
    """How late answers are in many rounds of a second, each of ours compared with HAProxy's beside it."""
    found = {name: [] for name in lineup.proxies}
    rounds = run.rounds * many
    for turn in range(rounds):
        run.say(f"pace, {words}: round {turn + 1} of {rounds}")
        for name in sorted(found, reverse=turn % 2 == 1):
            found[name].append(undisturbed(lambda: run.tools.load(
                "requests", "--endpoint", f"127.0.0.1:{lineup.proxies[name][1]}", "--rate", rate,
                "--connections", 64, "--seconds", 1, "--origin", f"127.0.0.1:{lineup.upstream}"), run.say))
    middle = {name: medians(each) for name, each in found.items()}
    figures = [Figure(f"{words}: p50", "ms", _values(middle, "p50_ms"))]
    for name, field in (("p99", "p99_ms"), ("p99.9", "p999_ms")):
        ratios = [ours[field] / theirs[field] for ours, theirs in zip(found[OURS], found["HAProxy"])]
        figure = Figure(f"{words}: {name}", "ms", _values(middle, field))
        figures.append(figure.reach_by_rounds("≤ HAProxy", ratios))
    # What happens in fewer than half of all seconds is in none of the medians.
    rare = {name: percentile([one["p999_ms"] for one in each], 95) for name, each in found.items()}
    figures.append(Figure(f"{words}: p99.9 of the worst second in twenty", "ms", rare))
    return figures


def measure_routes(run):
    """10,000 routes to 2,000 clusters, the last route; beside one route."""
    one, many = _by_turns(run, {"routes-one": Job(names=("Envoy", OURS)), "routes-many": Job(
        routes=10_000, clusters=2_000, names=("Envoy", OURS))})
    memory = _values(many, "resident")
    one = _cpu(one, "one route: CPU per request")
    many = _cpu(many, "10,000 routes, 2,000 clusters: CPU per request")
    if OURS in one.values:
        many.reach("≤ 1.1 × one route", 1.1 * one.values[OURS])
    resident = Figure("10,000 routes, 2,000 clusters: resident", "MB", memory)
    return Section("routes", ["Envoy"], [one, many, resident])


def measure_workers(run):
    """Two workers instead of one. Where load and upstream need the same two cores, throughput cannot show what
    the second worker is worth; what a request costs can."""
    found = _by_turns(run, {f"workers-{count}": Job(workers=count, names=(OURS,)) for count in (1, 2)})
    one, two = (_cpu(one, f"{count} of them: CPU per request") for count, one in enumerate(found, 1))
    two.reach("≤ 1.1 × one", 1.1 * one.values[OURS])
    shown = (("requests", "1/s", "per_second"), ("the proxy takes", "cores", "own_cores"),
             ("with load and upstream", "cores", "cores"))
    rates = [Figure(f"{count} of them: {words}", unit, _values(one, field))
             for words, unit, field in shown
             for count, one in enumerate(found, 1)]
    return Section("workers", [], [one, two, *rates])


def measure_bytes(run):
    """Bodies of 100 MB down and up, and the same through a TCP listener."""
    files = run.folder("files")
    (files / "large").write_bytes(b"skein" * (LARGE // 5))
    figures = []
    tcp = {"tcp": True, "names": ("HAProxy", "Envoy", OURS)}
    for words, one, job in (("HTTP, down", _read, Job(file="large")),
                            ("HTTP, up", _write, Job(takes=True)),
                            ("TCP, down", _read, Job(file="large", **tcp)),
                            ("TCP, up", _write, Job(takes=True, **tcp))):
        with run.stage() as stage:
            lineup = Lineup(run, stage, f"bytes-{words.replace(', ', '-')}", job, files=files)
            found = _rounds(run, lineup, lambda process, port: _large(process, port, one))
        figure = Figure(f"{words}: bytes per CPU second", "MB/s", _values(found, "per_cpu"))
        figures += [figure.reach("≥ HAProxy", 1, of="HAProxy", at_least=True),
                    Figure(f"{words}: resident", "MB", _values(found, "resident"))]
    return Section("bodies of 100 MB", PEERS, figures)


def measure_connections(run):
    """Connections that asked once and are idle."""
    with run.stage() as stage:
        lineup = Lineup(run, stage, "connections", Job())
        found = {name: [_idle(run, name, *where)] for name, where in lineup.proxies.items()}
        found = {name: medians(one) for name, one in found.items()}
    figure = Figure("memory per idle connection", "kB", _values(found, "each"))
    return Section(f"{IDLE:,} idle connections", PEERS, [figure.reach("≤ HAProxy", 1, of="HAProxy")])


def _second_by_second(run, name, job, goals):
    """What wrk, or h2load, finds through each proxy in many rounds of a second, and the figure of their CPU. What a request costs
    moves by a fifth within seconds, so a goal (a multiple, by peer) goes by the ratios within each round."""
    rounds = run.rounds * SHORT_ROUNDS
    load = _h3load if job.front == "h3" else _h2load if job.h2 else functools.partial(
        _wrk, connections=job.connections, script=job.script, fails=job.fails)
    with run.stage() as stage:
        lineup = Lineup(run, stage, name, job)
        entrants = lineup.proxies
        found = {one: [] for one in entrants}
        for _, port in entrants.values():
            load(run, job.url(port), 1)
        for turn in range(rounds):
            run.say(f"{name}: round {turn + 1} of {rounds}")
            for one in sorted(entrants, reverse=turn % 2 == 1):
                process, port = entrants[one]
                found[one].append(undisturbed(lambda: _costs(
                    process, lambda: load(run, job.url(port), 1)), run.say))
    middle = {one: medians(each) for one, each in found.items()}
    cpu = _cpu(middle)
    for peer, most in goals.items():
        words = f"≤ {most} × {peer}"
        if peer in found:
            ratios = [ours["cpu"] / theirs["cpu"] for ours, theirs in zip(found[OURS], found[peer])]
            cpu.reach_by_rounds(words, ratios, most)
        else:
            cpu.reach(words, most, of=peer)
    return middle, cpu


def _closed_loop(run, name, job):
    """What wrk finds through each proxy."""
    with run.stage() as stage:
        lineup = Lineup(run, stage, name, job)
        return _rounds(run, lineup, lambda process, port: _with_cpu(
            process, lambda seconds: _wrk(run, job.url(port), seconds), run.seconds))


def _by_turns(run, jobs):
    """What wrk finds for each of several jobs that are compared: what a request costs on one machine moves by a
    fifth within minutes."""
    with run.stage() as stage:
        lineups = [Lineup(run, stage, name, job) for name, job in jobs.items()]
        found = _all_rounds(run, lineups, lambda job, process, port: _with_cpu(
            process, lambda seconds: _wrk(run, job.url(port), seconds), run.seconds))
        # What the config took to come into force is given back by then.
        time.sleep(SETTLE)
        for lineup, measured in zip(lineups, found):
            for name, (process, _) in lineup.proxies.items():
                measured[name]["resident"] = resident_mb(process)
        return found


def _rounds(run, lineup, measure):
    """The medians of some rounds, in which all take turns."""
    return _all_rounds(run, [lineup], lambda _, *where: measure(*where))[0]


def _all_rounds(run, lineups, measure):
    """The same for each of several lineups."""
    found = [{name: [] for name in lineup.proxies} for lineup in lineups]
    for turn in range(run.rounds):
        for lineup, measured in zip(lineups, found):
            for name, where in lineup.proxies.items():
                run.say(f"{lineup.folder.name}: {name}, round {turn + 1} of {run.rounds}")
                one = undisturbed(lambda: measure(lineup.job, *where), run.say)
                measured[name].append(one)
    return [{name: medians(each) for name, each in measured.items()} for measured in found]


def _with_cpu(process, load, seconds):
    """One run of a load against one proxy, after a short one that warms up."""
    load(1)
    return _costs(process, lambda: load(seconds))


def _costs(process, load):
    """What a load finds, and what it costs the process, if there is one."""
    before = cpu_seconds([process]) if process else 0
    began, busy = time.monotonic(), busy_seconds()
    found = load()
    if process:
        found["cores"] = (busy_seconds() - busy) / (time.monotonic() - began)
        found["cpu"] = (cpu_seconds([process]) - before) / found["requests"] * 1e6
        found["own_cores"] = found["cpu"] / 1e6 * found["requests"] / (time.monotonic() - began)
        found["resident"] = resident_mb(process)
    return found


def _values(found, field):
    return {name: one[field] for name, one in found.items() if field in one}


def _cpu(found, words="CPU per request"):
    return Figure(words, "µs", _values(found, "cpu"))


def _rates(found, has_p99=True):
    return [Figure("requests", "1/s", _values(found, "per_second")),
            Figure("p50", "ms", _values(found, "p50")),
            *[Figure("p99", "ms", _values(found, "p99"))] * has_p99,
            Figure("resident", "MB", _values(found, "resident"))]


def _wrk(run, url, seconds, connections=64, script="", fails=False):
    command = [run.tools.need("wrk"), "-t1", f"-c{connections}", f"-d{seconds:g}s", "--latency", url]
    command += ["-s", script] if script else []
    out = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    faults = re.findall(r"(Non-2xx.*|Socket errors.*)", out)
    number = lambda pattern: float(re.search(pattern, out).group(1))
    requests = number(r"(\d+) requests in")
    if faults != [f"Non-2xx or 3xx responses: {requests:.0f}"] * fails:
        raise BenchError(f"wrk against {url}: {'; '.join(faults) or 'no request failed'}")
    millis = {"us": 1e-3, "ms": 1.0, "s": 1e3}
    latency = lambda share: next(
        float(value) * millis[unit]
        for value, unit in re.findall(rf"^\s+{share}%\s+([\d.]+)(us|ms|s)$", out, re.M))
    return {"requests": requests, "per_second": number(r"Requests/sec:\s+(\S+)"),
            "p50": latency(50), "p99": latency(99)}


def _succeeds(run, url, call):
    """Whether a call of gRPC does, which the status of HTTP does not tell."""
    run.tools.need("h2load")
    command = ["nghttp", "-v", *call, url]
    out = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    return "grpc-status: 0" in out


def _h2load(run, url, seconds, arguments=()):
    command = [run.tools.need("h2load"), "-c8", "-m16", f"-D{seconds:g}", *arguments, url]
    out = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    done = re.search(r"requests: .* (\d+) succeeded, (\d+) failed, (\d+) errored", out)
    succeeded, *bad = (int(number) for number in done.groups())
    # The streams under way at the end of the time count as failed.
    if not succeeded or sum(bad) > 8 * 16:
        raise BenchError(f"h2load against {url}: {done.group(0)}")
    return {"requests": succeeded, "per_second": succeeded / seconds}


def _h3load(run: Run, url: str, seconds: float) -> dict[str, float]:
    return run.tools.load("http3", "--endpoint", urllib.parse.urlsplit(url).netloc, "--seconds", seconds)


def _large(process, port, one):
    """Moves a large body eight times, two at a time."""
    before = cpu_seconds([process])
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        moved = sum(pool.map(lambda _: one(port), range(8)))
    used = cpu_seconds([process]) - before
    return {"per_cpu": moved / 1e6 / used, "resident": resident_mb(process)}


def _write(port):
    request = f"POST / HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\ncontent-length: {LARGE}\r\nconnection: close\r\n\r\n"
    piece = bytes(1 << 20)
    with socket.create_connection(("127.0.0.1", port), 30) as one:
        one.sendall(request.encode())
        for at in range(0, LARGE, len(piece)):
            one.sendall(piece[:LARGE - at])
        answer = one.recv(4096)
    if not answer.startswith(b"HTTP/1.1 200"):
        raise BenchError(f"a body of 100 MB was answered {answer[:40]!r}")
    return LARGE


def _read(port):
    request = f"GET /large HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\nconnection: close\r\n\r\n"
    buffer, total = bytearray(1 << 20), 0
    with socket.create_connection(("127.0.0.1", port), 30) as one:
        one.sendall(request.encode())
        while count := one.recv_into(buffer):
            total += count
    if total < LARGE:
        raise BenchError(f"a body of 100 MB ended after {total} bytes")
    return total


def _idle(run, name, process, port):
    """The memory that connections take which asked once."""
    before, open_ = resident_mb(process), []
    request = f"GET / HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\n\r\n".encode()
    try:
        for at in range(IDLE):
            # An address has too few ports for all of them.
            one = socket.socket()
            one.bind((f"127.0.0.{2 + at % 4}", 0))
            one.settimeout(30)
            one.connect(("127.0.0.1", port))
            open_.append(one)
            one.sendall(request)
            if not one.recv(4096).startswith(b"HTTP/1.1 200"):
                raise BenchError(f"{name} does not answer each of many connections")
        run.say(f"connections: {name}")
        # An allocator may give memory back some seconds after it was freed.
        time.sleep(SETTLE)
        return {"each": (resident_mb(process) - before) * 1e3 / len(open_)}
    finally:
        for one in open_:
            one.close()
