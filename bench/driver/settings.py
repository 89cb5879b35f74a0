"""The time that a changed file of a service's settings takes to reach all its instances."""

import base64
import http.client
import json
import pathlib
import sys
import time
from functools import partial

from . import agents
from .features import Json
from .process import BenchError, Stage, free_port, wait_for
from .run import Run
from .services import Node
from .table import OURS, Figure, Section, percentile

INSTANCES = 50
JOINING = ("server", "server", "agent", "agent")
# Reading the instances' logs any earlier would compete with them.
CHANGE_INTERVAL_SECONDS = 0.5
FILE = "padding = '" + "x" * 4000 + "'\nchange = {}\n"
# Reads its file at the start and on each SIGHUP, and prints the change with the time.
INSTANCE = """
import os, signal, socket, sys, time
def load(*_):
    with open(os.environ["SKEIN_SETTINGS_DIR"] + "/app.toml") as file:
        os.write(1, f"loaded {file.read().split()[-1]} {time.monotonic()}\\n".encode())
signal.signal(signal.SIGHUP, load)
listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
load()
while True:
    listener.accept()[0].close()
"""


def measure(run: Run) -> Section:
    """From sending the write until the last instance has read the new file."""
    folder, samples = run.folder("settings"), []
    with run.stage() as stage:
        server, logs = _start(run, stage, folder)
        connection = agents.Node("n1", server.ip, server.data, server.process).connect(2379)
        connection.connect()
        for change in range(1, run.changes + 1):
            sent = time.monotonic()
            _write(connection, _settings(change))
            time.sleep(CHANGE_INTERVAL_SECONDS)
            loaded = wait_for(f"all instances have change {change}", partial(_last_load, logs, change), rest=0.2)
            samples.append(1000 * (loaded - sent))
        connection.close()
    median, tail = (Figure(f"write sent to read by all: p{share}", "ms", {OURS: percentile(samples, share)})
                    for share in (50, 99))
    return Section(f"a changed file for {INSTANCES} instances", [], [median, tail.reach("≤ 250 ms", 250)])


def _start(run: Run, stage: Stage, folder: pathlib.Path) -> tuple[Node, list[pathlib.Path]]:
    """Starts the nodes and the instances. Returns the first server, and the instances' logs."""
    server = Node(run, stage, folder / "n1", 1, "init")
    nodes = [server]
    for number, role in enumerate(JOINING, start=2):
        token = server.command("token", "create", "--role", role).strip()
        nodes.append(Node(run, stage, folder / f"n{number}", number, "join", token))
    config = folder / "config.json"
    config.write_text(json.dumps([{"kind": "Service", "name": "api"}, _settings(0)]))
    server.command("apply", "-f", str(config), "--wait")
    logs = [folder / f"instance-{index}.log" for index in range(INSTANCES)]
    for index, log in enumerate(logs):
        port = str(free_port())
        wrapper = nodes[index % len(nodes)].wrapper("api", "--port", port)
        stage.start(log.stem, [*wrapper, sys.executable, "-c", INSTANCE, port], log)

    def are_healthy() -> bool:
        instances = json.loads(server.command("services", "-o", "json"))["services"][0]["instances"]
        return sum(it["state"] == "healthy" for it in instances) == INSTANCES
    wait_for("all instances are healthy", are_healthy, seconds=120, rest=0.5)
    return server, logs


def _settings(change: int) -> Json:
    files = {"app.toml": FILE.format(change)}
    return {"kind": "Settings", "name": "api", "files": files, "on_change": {"signal": "HUP"}}


def _write(connection: http.client.HTTPSConnection, settings: Json) -> None:
    fields = {"key": "/skein/config/default/Settings/api", "value": json.dumps(settings)}
    body = json.dumps({name: base64.b64encode(text.encode()).decode() for name, text in fields.items()})
    connection.request("POST", "/v3/kv/put", body.encode())
    response = connection.getresponse()
    text = response.read()
    if response.status != 200:
        raise BenchError(f"a config write failed: {text.decode()}")


def _last_load(logs: list[pathlib.Path], change: int) -> float | None:
    """When the last instance read this change, if all have."""
    times = [log.read_text().partition(f"loaded {change} ")[2].partition("\n")[0] for log in logs]
    return max(map(float, times)) if all(times) else None
