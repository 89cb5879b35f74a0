"""Three servers of Skein or of etcd, with TLS and authentication, behind one interface."""

import abc
import itertools
import json
from base64 import b64decode
from typing import Any

from harness.certificates import make_certificate
from harness.checks import until
from harness.hosts import Host
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node

USER, PASSWORD = "app", "secret"
TOKEN_SECONDS = 30
FIXED_TOKEN_SECONDS = 300
CERTIFICATE_SECONDS = 60
PROGRESS_INTERVAL = "5s"


class Store(abc.ABC):
    """Each server also has a floating address with a name, which its replacement takes over."""

    name: str
    first_number: int
    # After this time, every token and certificate that can expire has done so.
    lifetime_seconds = CERTIFICATE_SECONDS

    def __init__(self, bridge: Bridge, program: str) -> None:
        self.bridge, self.program = bridge, program
        self.host = Host(self.name, bridge.box.home / self.name, bridge.box.environment)
        bridge.box.cleanup.callback(self.host.kill_all)
        self.ca = self.host.home / "ca.pem"
        self.names = {f"{self.name}-{it}.internal": f"10.89.0.{self.first_number + it}" for it in range(3)}
        self.endpoints = [f"https://{it}:2379" for it in self.names]
        self.version = self.host.run(program, "--version").splitlines()[0]
        self._numbers = itertools.count(self.first_number)
        self.servers = [self._new_server(it) for it in range(3)]

    def start(self) -> None:
        self._bootstrap()
        self._assign_names()
        self.ask("user", "add", f"{USER}:{PASSWORD}")
        self.ask("role", "add", USER)
        for prefix in ("/app/", "/locks/", "/skein/endpoints/"):
            self.ask("role", "grant-permission", USER, "readwrite", prefix, "--prefix")
        self.ask("user", "grant-role", USER, USER)

    def etcdctl(self, server: Node, *arguments: object, seconds: int = 10) -> Any:
        """One call as the administrator."""
        flags = [f"--endpoints=https://{server.address('client')}", f"--cacert={self.ca}", "--write-out=json"]
        flags += [f"--dial-timeout={seconds}s", f"--command-timeout={seconds}s", *self._administrator(server)]
        output = self.host.run("etcdctl", *flags, *arguments)
        return json.loads(output) if output.startswith(("{", "[")) else output

    def ask(self, *arguments: object) -> Any:
        """Repeats a call until it succeeds."""
        servers = itertools.cycle(it for it in self.servers if it.is_running())
        return until(f"{self.name} accepts {arguments}", lambda: self.etcdctl(next(servers), *arguments))

    def read(self, prefix: str) -> dict[str, dict[str, Any]]:
        return {b64decode(it["key"]).decode(): it for it in self.ask("get", prefix, "--prefix").get("kvs", [])}

    def wait_until_healthy(self, without: Node | None = None) -> None:
        for server in set(self.servers) - {without}:
            until(f"{server.name} takes writes", lambda it=server: self.etcdctl(it, "put", "/health", "ok", seconds=2))

    def make_leader(self, server: Node) -> None:
        target = self._member_id(server)

        def leads() -> bool:
            leader = self._status(server).get("leader")
            for other in self.servers:
                if leader != target and self._member_id(other) == leader:
                    self.etcdctl(other, "move-leader", f"{target:x}")
            return leader == target

        until(f"{server.name} leads", leads)

    def replace(self, index: int) -> None:
        """The new server has another name, another address and an empty disk."""
        old = self.servers[index]
        member = self._member_id(old)
        old.stop()
        self.wait_until_healthy(without=old)
        self.ask("member", "remove", f"{member:x}")
        self.servers[index] = self._new_server(index)
        self._join(self.servers[index])
        self._assign_names()

    def _assign_names(self) -> None:
        self.wait_until_healthy()
        for server, address in zip(self.servers, self.names.values(), strict=True):
            server.host.ip(f"address replace {address}/32 dev lo")
            self.host.ip(f"route replace {address} via {server.ip}")

    def _status(self, server: Node) -> dict[str, Any]:
        return until(f"{server.name} responds", lambda: self.etcdctl(server, "endpoint", "status"))[0]["Status"]

    def _member_id(self, server: Node) -> int:
        return self._status(server)["header"]["member_id"]

    def _new_server(self, index: int) -> Node:
        number, name = next(self._numbers), list(self.names)[index]
        machine = Machine(self.bridge, number, f"{self.name}{number}")
        return Node(machine, *self._configure(machine, name), program=self.program)

    @abc.abstractmethod
    def _configure(self, machine: Machine, name: str) -> list[str]:
        """Returns the flags of a server that clients reach as `name`."""

    @abc.abstractmethod
    def _administrator(self, server: Node) -> list[str]:
        """The credentials, as flags of etcdctl."""

    @abc.abstractmethod
    def _bootstrap(self) -> None: ...

    @abc.abstractmethod
    def _join(self, server: Node) -> None: ...


class Skein(Store):
    name, first_number = "skein", 10

    def log_in(self, context: str) -> None:
        token = self.servers[0].token("admin")
        self.host.skein("login", token, f"--context={context}", f"--name={context}", "--timeout=60s")

    def _configure(self, machine: Machine, name: str) -> list[str]:
        machine.environment["SKEIN_TIMEOUT"] = "60s"
        flags = ["--workers=1", f"--tls-san={name}", f"--watch-progress-notify-interval={PROGRESS_INTERVAL}"]
        if "--auth-token-ttl" in self.host.skein("node", "--help"):
            return [*flags, f"--auth-token-ttl={TOKEN_SECONDS}"]
        self.lifetime_seconds = FIXED_TOKEN_SECONDS
        return flags

    def _administrator(self, server: Node) -> list[str]:
        return [f"--{it}={server.data_dir}/credentials/{it}.pem" for it in ("cert", "key")]

    def _bootstrap(self) -> None:
        mesh = Mesh(self.servers).init(f"--certificate-ttl={CERTIFICATE_SECONDS}s")
        self.ca.write_text(mesh.server().skein("ca", "export"))

    def _join(self, server: Node) -> None:
        mesh = Mesh(self.servers)
        server.start("join", mesh.server().token("server")).wait_until_ready()
        mesh.wait_for_voters()


class Etcd(Store):
    name, first_number = "etcd", 20

    def start(self) -> None:
        super().start()
        self.ask("user", "add", f"root:{PASSWORD}")
        self.ask("user", "grant-role", "root", "root")
        self.ask("auth", "enable")

    def _configure(self, machine: Machine, name: str) -> list[str]:
        if not self.ca.exists():
            make_certificate(self.host, "ca")
        certificate, key = make_certificate(self.host, machine.name, f"DNS:{name},IP:{machine.address}", ca="ca")
        return [
            f"--name={machine.name}",
            f"--cert-file={certificate}",
            f"--key-file={key}",
            "--listen-client-urls=https://0.0.0.0:2379",
            f"--advertise-client-urls=https://{machine.address}:2379",
            "--peer-auto-tls",
            f"--listen-peer-urls=https://{machine.address}:2380",
            f"--initial-advertise-peer-urls=https://{machine.address}:2380",
            f"--auth-token-ttl={TOKEN_SECONDS}",
            f"--experimental-watch-progress-notify-interval={PROGRESS_INTERVAL}",
            # The default since etcd 3.5.
            "--pre-vote",
            # Every run of etcdctl logs in.
            "--bcrypt-cost=4",
        ]

    def _administrator(self, server: Node) -> list[str]:
        return [f"--user=root:{PASSWORD}"]

    def _bootstrap(self) -> None:
        for server in self.servers:
            server.start(self._initial_cluster())

    def _join(self, server: Node) -> None:
        self.ask("member", "add", server.name, f"--peer-urls=https://{server.address('peer')}")
        # The new server exits if it asks a member that has not applied the change.
        self.wait_until_healthy(without=server)
        server.start(self._initial_cluster(), "--initial-cluster-state=existing")

    def _initial_cluster(self) -> str:
        return "--initial-cluster=" + ",".join(f"{it.name}=https://{it.address('peer')}" for it in self.servers)
