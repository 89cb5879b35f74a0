"""Workers made of Skein's commands. Only `lock` is started again when it exits, because that is how it reports loss."""

import itertools
import json
import os
import subprocess
import sys
import threading
import time
from pathlib import Path


def skein(command: str, *arguments: str, **options: object) -> subprocess.Popen[str]:
    login = [f"--context={command}"] if "SKEIN_CONTEXT" in os.environ else []
    return subprocess.Popen(["skein", command, *login, *arguments], text=True, **{"stdout": sys.stderr, **options})


def report(line: str) -> None:
    os.write(1, f"{' '.join(line.split())}\n".encode())


def write(worker: str) -> None:
    for number in itertools.count(1):
        key = f"/app/writes/{worker}/{number}"
        put = skein("put", key, "value", "--timeout=30s", stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        _, error = put.communicate()
        report(f"{worker} write {number} {(error or put.returncode) if put.returncode else ''}")
        time.sleep(0.5)


def watch(worker: str, key: str = "/app/config/feed", job: str = "event") -> None:
    for line in skein("watch", key, "--rev=1", "--output=json", stdout=subprocess.PIPE).stdout:
        if version := json.loads(line).get("version"):
            report(f"{worker} {job} {version}")


def watch_quiet_key(worker: str) -> None:
    watch(worker, "/app/quiet", "quiet-event")


def render(worker: str) -> None:
    template, file = Path(f"{worker}.j2"), Path(f"{worker}.conf")
    template.write_text('{{ key("/app/config/feed") }}')
    process = skein("render", str(template), f"--to={file}", "--watch", stdout=subprocess.DEVNULL)
    while process.poll() is None:
        if file.exists():
            report(f"{worker} state {file.read_text()}")
        time.sleep(0.5)


def register(worker: str) -> None:
    skein("register", worker, "127.0.0.1:8000", "--ttl=10s").wait()


def lock(worker: str) -> None:
    while True:
        skein("lock", f"/locks/{worker}", "--ttl=10s", "--", "sleep", "infinity").wait()
        time.sleep(1)


for name in sys.argv[1:]:
    for job in (write, watch, watch_quiet_key, render, register, lock):
        threading.Thread(target=job, args=[name]).start()
    time.sleep(1.5)
threading.Event().wait()
