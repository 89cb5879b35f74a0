# part-of: containers
"""A mock of the engine's API. Its containers are processes in network namespaces on the bridge."""

import itertools
import json
import re
import signal
import socketserver
import sys
import threading
import time
from pathlib import Path

from harness.hosts import Host
from harness.machines import Bridge, Machine
from harness.upstreams import Handler

APP = (sys.executable, "-IS", Path(__file__).with_name("app.py"))
IMAGES = {"plain": None, "labelled": {"skein.service": "api"}}
NUMBERS = itertools.count(100)


class Api(Handler):
    disable_nagle_algorithm = False
    server: "Engine"

    def do_GET(self) -> None:
        self.close_connection = True
        engine, containers = self.server, dict(self.server.containers)
        if engine.is_down:
            return
        match re.sub(r"^/v[\d.]+", "", self.path).partition("?")[0].split("/")[1:]:
            case ["version"]:
                self.respond(200, json.dumps({"ApiVersion": "1.41"}))
            case ["events"]:
                self.send_events(int(re.findall(r"since=(\d+)", self.path)[0]))
            case ["containers", "json"]:
                self.respond(200, json.dumps([{"Id": it.id, "Labels": it.labels} for it in containers.values()]))
            case ["containers", id, "json"] if id in containers:
                self.respond(200, json.dumps(containers[id].inspection))
            case ["images", name, "json"]:
                self.respond(200, json.dumps({"Config": {"Labels": IMAGES[name]}}))
            case _:
                self.respond(404, json.dumps({"message": "no such object"}))

    def send_events(self, since: int) -> None:
        self.send_response(200)
        self.end_headers()
        sent = 0
        with self.server.changed:
            while not self.server.is_down:
                for event in self.server.events[sent:]:
                    if event["time"] >= since:
                        self.wfile.write(f"{json.dumps(event)}\n".encode())
                sent = len(self.server.events)
                self.server.changed.wait()


class Engine(socketserver.ThreadingUnixStreamServer):
    """Serves in a thread from its creation. While it is down, it closes all connections and loses its events."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, bridge: Bridge, machine: Machine) -> None:
        self.bridge, self.machine, self.path = bridge, machine, machine.home / "engine.sock"
        self.settings = machine.home / "settings"
        self.containers: dict[str, Container] = {}
        self.events: list[dict] = []
        self.changed = threading.Condition()
        self.is_down = False
        super().__init__(str(self.path), Api)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def set_down(self, is_down: bool) -> None:
        with self.changed:
            self.is_down, self.events = is_down, []
            self.changed.notify_all()

    def mounts(self, name: str, is_writable: bool = False) -> list[dict]:
        """Creates a directory for Settings, as Docker does for a bind mount."""
        (self.settings / name).mkdir(mode=0o755, parents=True, exist_ok=True)
        return [{"Type": "bind", "Source": str(self.settings / name), "RW": is_writable}]

    def emit(self, container: "Container", action: str, **attributes: str) -> None:
        actor = {"ID": container.id, "Attributes": attributes}
        with self.changed:
            self.events.append({"Type": "container", "Action": action, "Actor": actor, "time": int(time.time())})
            self.changed.notify_all()

    def handle_error(self, request: object, client_address: object) -> None:
        # A killed watcher breaks its connections.
        if not isinstance(sys.exc_info()[1], OSError):
            raise


class Container:
    """Runs app.py in a new network, or sleeps in `network`. `labels` lack their prefix, as in `service=api port=80`."""

    def __init__(self, engine: Engine, name: str, labels: str, network: Host | None = None, **fields: object) -> None:
        number = next(NUMBERS)
        self.engine, self.id = engine, f"c{number}"
        self.labels = dict(f"skein.{it}".split("=") for it in labels.split())
        self.host = network or Machine(engine.bridge, number, self.id)
        command = ("sh", "-c", "echo started; exec sleep infinity") if network else (*APP, self.id)
        self.process = self.host.start(name, *command)
        self.process.wait_for("started")
        self.state = {"Status": "running", "Pid": self.process.pid, "StartedAt": str(time.time())}
        self.inspection = {
            "Name": f"/{name}",
            "Image": "plain",
            "State": self.state,
            "Config": {"Labels": self.labels, "StopTimeout": -1},
            "NetworkSettings": {"SandboxKey": f"/proc/{self.process.pid}/ns/net"},
            "ResolvConfPath": "/etc/resolv.conf",
            **fields,
        }
        engine.containers[self.id] = self
        engine.emit(self, "start")

    def change(self, action: str, **state: object) -> None:
        self.state.update(state)
        self.engine.emit(self, action)

    def remove(self) -> None:
        self.process.stop(signal.SIGKILL)
        del self.engine.containers[self.id]
        self.engine.emit(self, "die")
