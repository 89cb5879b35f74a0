"""Processes: starting, ending, and what `/proc` says that they cost.

Owns every process that a run starts; ends them by their ids, whatever happens.
"""

import contextlib
import multiprocessing
import os
import signal
import socket
import subprocess
import time

TICKS = os.sysconf("SC_CLK_TCK")
# How often a measurement that the host disturbed is made at most, and the seconds between.
TRIES, PAUSE = 5, 10


class BenchError(Exception):
    """A measurement that cannot be done, with the reason."""


class Process:
    """A process with its log, which dies with the run."""

    def __init__(self, name, command, log, **options):
        self.name, self.log = name, log
        with open(log, "ab") as output:
            self.popen = subprocess.Popen(
                [str(part) for part in command],
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, **options)
        self.pid = self.popen.pid

    def check(self):
        """Fails, with the end of the log, if the process has ended."""
        if self.popen.poll() is not None:
            with open(self.log, "rb") as log:
                end = log.read()[-1500:].decode(errors="replace")
            raise BenchError(f"{self.name} ended with {self.popen.returncode}:\n{end}")

    def kill(self):
        """`kill -9`."""
        self.popen.kill()
        self.popen.wait()

    def stop(self):
        """Asks it to end, and insists after ten seconds."""
        if self.popen.poll() is not None:
            return
        self.popen.send_signal(signal.SIGTERM)
        try:
            self.popen.wait(10)
        except subprocess.TimeoutExpired:
            self.kill()


class Stage(contextlib.ExitStack):
    """Starts processes, and ends them all when left, the last one first."""

    def start(self, name, command, log, **options):
        process = Process(name, command, log, **options)
        self.callback(process.stop)
        return process


def family(pid):
    """The process and all below it: nginx's master has its workers."""
    parents = {}
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            with contextlib.suppress(OSError):
                parents.setdefault(int(_stat(entry)[1]), []).append(int(entry))
    found, open_ = [], [pid]
    while open_:
        one = open_.pop()
        found.append(one)
        open_.extend(parents.get(one, []))
    return found


def cpu_seconds(processes):
    """User and system time so far, of the processes and all below them."""
    total = 0
    for process in processes:
        process.check()
        for pid in family(process.pid):
            with contextlib.suppress(OSError):
                fields = _stat(pid)
                total += int(fields[11]) + int(fields[12])
    return total / TICKS


def undisturbed(measure, say):
    """What `measure` gives while the machine's host leaves it its processors: measured again, after a pause,
    while it takes more than a hundredth of their time. Of several disturbed ones the least."""
    found = []
    for _ in range(TRIES):
        stolen, total = _processor_time()
        one = measure()
        after = _processor_time()
        found.append(((after[0] - stolen) / max(after[1] - total, 1), one))
        if found[-1][0] <= 0.01:
            break
        say(f"the host took {found[-1][0]:.0%} of the processors' time; once more")
        time.sleep(PAUSE)
    return min(found, key=lambda it: it[0])[1]


def _processor_time():
    """What the host took so far for others ("steal"), and all time."""
    ticks = _ticks()
    return ticks["steal"], sum(ticks.values())


def busy_seconds():
    """How long all cores of the machine have worked so far."""
    busy = (count for kind, count in _ticks().items() if kind not in ("idle", "iowait", "steal"))
    return sum(busy) / TICKS


def _ticks():
    with open("/proc/stat") as stat:
        counts = map(int, stat.readline().split()[1:])
    return dict(zip("user nice system idle iowait irq softirq steal".split(), counts))


def resident_mb(process):
    """Resident memory of the process and all below it, in MB of 10^6 bytes."""
    kib = 0
    for pid in family(process.pid):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/status") as status:
            kib += sum(int(line.split()[1]) for line in status if line.startswith("VmRSS:"))
    return kib * 1024 / 1e6


def _stat(pid):
    """The fields of `/proc/PID/stat` after the name, which may hold spaces and brackets."""
    with open(f"/proc/{pid}/stat") as stat:
        return stat.read().rpartition(")")[2].split()


def pin(pid, cores):
    """Keeps each thread of the process on the cores that `cores` gives for its name; threads that it
    starts later stay where the starting one is. Where there are no such cores, all stays as it is."""
    for entry in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/task/{entry}/comm") as name:
            os.sched_setaffinity(int(entry), cores(name.read().strip()))


@contextlib.contextmanager
def apart():
    """Gives one core to whom this is told of by `pin`, and the others to this process and what it starts
    meanwhile; where there is only one, to all."""
    all_ = os.sched_getaffinity(0)
    one = {min(all_)}
    os.sched_setaffinity(0, all_ - one or all_)
    try:
        yield lambda _: one
    finally:
        os.sched_setaffinity(0, all_)


@contextlib.contextmanager
def stalls(cores, lasting, every):
    """Takes these cores from all others for so many seconds, again and again. Only within `in_real_time`."""
    def stall():
        os.sched_setaffinity(0, cores)
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(2))
        while True:
            time.sleep(every)
            until = time.monotonic() + lasting
            while time.monotonic() < until:
                pass

    staller = multiprocessing.get_context("fork").Process(target=stall, daemon=True)
    staller.start()
    try:
        yield
        if not staller.is_alive():
            raise BenchError("stalls cannot be made: that needs root, or `ulimit -r 2`")
    finally:
        staller.kill()
        staller.join()


@contextlib.contextmanager
def in_real_time(processes):
    """Lets no ordinary task of the machine take a core from these processes, this one, and what it starts
    meanwhile. Tells whether that is allowed."""
    pids = [pid for process in processes for pid in family(process.pid)]

    def schedule(policy, priority):
        os.sched_setscheduler(0, policy, os.sched_param(priority))
        for thread in (int(entry) for pid in pids for entry in os.listdir(f"/proc/{pid}/task")):
            with contextlib.suppress(ProcessLookupError):
                os.sched_setscheduler(thread, policy, os.sched_param(priority))

    try:
        schedule(os.SCHED_FIFO, 1)
    except PermissionError:
        yield False
        return
    try:
        yield True
    finally:
        schedule(os.SCHED_OTHER, 0)


def free_port(ip="127.0.0.1", kind=socket.SOCK_STREAM):
    """A port that nobody has now."""
    with socket.socket(socket.AF_INET, kind) as one:
        one.bind((ip, 0))
        return one.getsockname()[1]


def wait_for(what, condition, seconds=30.0, rest=0.05):
    """Waits until the condition holds and returns what it gave."""
    deadline = time.monotonic() + seconds
    while True:
        found = condition()
        if found:
            return found
        if time.monotonic() > deadline:
            raise BenchError(f"{what}: not within {seconds:g} s")
        time.sleep(rest)
