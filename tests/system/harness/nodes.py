"""One Skein node, on loopback or on a machine."""

import http.client
import json
import re
import signal
from collections.abc import Mapping
from typing import Any

from .addresses import Ports
from .checks import Fatal, until
from .client import Response, request
from .descriptor_store import DescriptorStore
from .hosts import Host, Process

DEFAULT_PORTS = {"client": 2379, "peer": 2380, "gossip": 7946, "admin": 9901}


class Node:
    """By default, the only node of its machine: it gets no flag for its name, its addresses or its data directory.

    `program`, `flags` and `environment` may be changed between starts. A `supervised` node has a descriptor store.
    """

    process: Process

    def __init__(self, host: Host, *flags: object, program: object = "skein", supervised: bool = False) -> None:
        self.host, self.name, self.ip = host, host.name, host.address
        self.program, self.flags, self.supervised = program, list(flags), supervised
        self.data_dir = host.home / "skein-data"
        self.ports = dict(DEFAULT_PORTS)
        self.environment: dict[str, str] = {}
        self.arguments: tuple[object, ...] = ()
        self.store: DescriptorStore | None = None

    def start(self, *arguments: object) -> "Node":
        """Runs `init`, `join TOKEN` or `node`, without waiting. No arguments repeat the last ones, as a unit does."""
        self.arguments = arguments or self.arguments
        command = [self.program, *self.arguments, *self._placement(), *self.flags]
        if self.supervised:
            self.store = self.store or DescriptorStore(self.host, self.name)
            self.process = self.store.start(*command, env=self.environment)
        else:
            self.process = self.host.start(self.name, *command, env=self.environment)
        return self

    def stop(self, how: signal.Signals = signal.SIGTERM) -> int:
        """Returns the exit code. Stored sockets stay open until `store.clear()`."""
        return self.process.stop(how)

    def kill(self) -> None:
        self.process.kill()

    def restart(self, how: signal.Signals = signal.SIGTERM) -> None:
        self.stop(how)
        self.start().wait_until_ready()

    def is_running(self) -> bool:
        return bool(self.arguments) and self.process.poll() is None

    def is_ready(self) -> bool:
        try:
            return self.admin("/ready", seconds=5).status == 200
        except (OSError, http.client.HTTPException):
            return False

    def wait_until_ready(self) -> "Node":
        is_ready = self.store.ready.is_set if self.store else self.is_ready
        until(f"{self.name} is ready", lambda: not self.is_running() or is_ready())
        if not self.is_running():
            raise Fatal(f"{self.name} exited with {self.process.returncode}")
        return self

    def printed_token(self) -> str:
        """The token in the command that `init` prints."""
        self.process.wait_for("skein join skein1_")
        return until("init prints a token", lambda: re.search(r"skein join (skein1_\S+)\s", self.process.output()))[1]

    def token(self, role: str) -> str:
        return self.skein("token", "create", "--role", role).strip()

    def address(self, port: str) -> str:
        return f"{self.ip}:{self.ports[port]}"

    def admin(self, path: str, **options: Any) -> Response:
        """A request without credentials."""
        return request(f"http://{self.address('admin')}{path}", **options)

    def skein(self, *arguments: object, **options: Any) -> str:
        """Runs a client command of the node's own `program` against it."""
        return self.host.run(self.program, *arguments, *self.connection_flags(), **options)

    def json(self, *arguments: object) -> Any:
        return json.loads(self.skein(*arguments, "-o", "json"))

    def apply(self, config: str, *flags: object) -> str:
        return self.skein("apply", "-f", "-", "--timeout=60s", *flags, stdin=config)

    def connection_flags(self) -> list[str]:
        return []

    def _placement(self) -> list[str]:
        return []


class LoopbackNode(Node):
    """A node that shares its host with others. Without `ports` it gets free ones."""

    def __init__(
        self, host: Host, name: str, ip: str, *flags: object, ports: Mapping[str, int] | None = None, **options: Any
    ) -> None:
        super().__init__(host, *flags, **options)
        self.name, self.ip, self.data_dir = name, ip, host.home / name
        self.ports = dict(ports or {port: Ports(ip)[port] for port in DEFAULT_PORTS})

    def connection_flags(self) -> list[str]:
        return [f"--data-dir={self.data_dir}" if self._is_secure() else f"--endpoints={self.address('client')}"]

    def _is_secure(self) -> bool:
        return self.arguments[0] in ("init", "join")

    def _placement(self) -> list[str]:
        flags = [f"--name={self.name}", f"--data-dir={self.data_dir}", f"--proxy-ip={self.ip}"]
        flags += [f"--{port}-addr={self.address(port)}" for port in self.ports]
        return flags + ([f"--advertise={self.ip}"] if self._is_secure() else [])
