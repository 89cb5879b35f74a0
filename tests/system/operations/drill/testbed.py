"""The mesh of the drill, with its disks, its certificates and its applications."""

import ssl
import string
import sys
from pathlib import Path

from harness.certificates import make_certificate
from harness.checks import until
from harness.disks import Disk
from harness.hosts import Host, Process
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox

HERE = Path(__file__).parent
QUOTA_BYTES = 8 << 20
PROTOCOLS = {
    **dict.fromkeys(("shop", "probed", "unprobed", "replica", "billing", "search", "reports"), "http"),
    **dict.fromkeys(("web", "authz", "collector"), "http"),
    **{"payments": "https", "cart": "grpc", "orders": "grpc", "postgres": "tcp", "syslog": "udp"},
}


class Backend:
    """A process of backend.py."""

    process: Process

    def __init__(self, host: Host, name: str, ip: str, port: int) -> None:
        self.host, self.name, self.ip, self.port = host, name, ip, port
        self.address = f"{ip}:{port}"

    def start(self, certificate: str = "") -> None:
        protocol = PROTOCOLS.get(self.name, "http")
        command = [sys.executable, HERE / "backend.py", protocol, self.ip, self.port, certificate or self.name]
        self.process = self.host.start(self.name, *command)
        self.process.wait_for("listening")

    def kill(self) -> None:
        self.process.kill()


class Resolver:
    """The nodes' DNS server."""

    NAME = "inventory.example.com"
    process: Process

    def __init__(self, box: Sandbox, ip: str) -> None:
        self.box, self.ip = box, ip

    def start(self) -> None:
        flags = "--no-daemon --conf-file=/dev/null --no-resolv --no-hosts --bind-interfaces --local-ttl=5".split()
        record = f"--host-record={self.NAME},{self.ip}"
        self.process = self.box.start("dnsmasq", "dnsmasq", *flags, f"--listen-address={self.ip}", record)
        self.process.wait_for("started")

    def kill(self) -> None:
        self.process.kill()


class Testbed:
    """The servers n1 to n3 and the agent a1, each on its own machine and disk. The check itself has a monitor login.

    No incident stops n1, which runs the commands. n2's clock can jump. n3 saves snapshots, and its disk can hang.
    """

    def __init__(self, box: Sandbox) -> None:
        self.box, self.bridge = box, Bridge(box)
        flags = "--workers=1", f"--dns-servers={self.bridge.gateway}:53"
        nodes = [Node(Machine(self.bridge, n, name), *flags) for n, name in enumerate(("n1", "n2", "n3", "a1"), 1)]
        self.n1, self.n2, self.n3, self.a1 = nodes
        self.mesh = Mesh(nodes[:3], nodes[3:])
        self.logs, self.snapshots = self._mount(box.home / "logs"), self._mount(box.home / "snapshots")
        for node in nodes:
            self._mount(node.data_dir)
        for server in self.mesh.servers:
            server.flags.append(f"--quota={QUOTA_BYTES}B")
        self.n3.flags += [f"--snapshot-dir={self.snapshots}", "--snapshot-interval=10s"]
        # The preloaded library does not normalize the default, ./skein-data.
        self.n3.flags.append(f"--data-dir={self.n3.data_dir}")
        self.disk = Disk(box, "n3")
        self.disk.attach(self.n3)
        self.clock = self._attach_clock(self.n2)
        self.resolver = Resolver(box, self.bridge.gateway)
        self.backends = {name: Backend(box, name, self.bridge.gateway, n) for n, name in enumerate(PROTOCOLS, 9000)}
        self.backends["web"] = Backend(self.a1.host, "web", "127.0.0.1", 8000)

    def start(self) -> None:
        make_certificate(self.box, "ca", days=365)
        for name in ("site", "partners", "portal", "payments"):
            self.issue(name)
        for program in (self.resolver, *self.backends.values()):
            program.start()
        self.mesh.init()
        until("the Secret is stored", lambda: self.store_secret("portal") is None)
        addresses = {name: it.address for name, it in self.backends.items()}
        config = string.Template((HERE / "config.yaml").read_text().partition("\n")[2])
        self.n1.apply(config.substitute(addresses, home=self.box.home), "--wait=90s")
        self.box.skein("login", self.n1.token("monitor"))
        self.box.skein("env")

    def add_backend(self, name: str) -> Backend:
        """Starts a further HTTP backend."""
        self.backends[name] = Backend(self.box, name, self.bridge.gateway, 9000 + len(self.backends))
        self.backends[name].start()
        return self.backends[name]

    def issue(self, name: str, days: int = 90) -> None:
        """Writes NAME.pem and NAME.key, which are valid for every virtual host that uses TLS."""
        make_certificate(self.box, name, "DNS:payments.test", ca="ca", days=days)

    def store_secret(self, certificate: str) -> None:
        files = self.box.home / certificate
        self.n1.skein("secret", "create", "portal-tls", f"--cert-file={files}.pem", f"--key-file={files}.key")

    def create_recovery_key(self) -> None:
        self.n1.skein("snapshot", "key", "create", "recovery.key")

    def monitor_tls(self) -> ssl.SSLContext:
        login = self.box.home / ".config/skein/contexts/default"
        tls = ssl.create_default_context(cafile=login / "ca.pem")
        tls.load_cert_chain(login / "cert.pem", login / "key.pem")
        return tls

    def wait_until_can_stop(self, node: Node) -> None:
        until(f"{node.name} can stop", lambda: self.n1.skein("doctor", f"--can-stop={node.name}", "--timeout=30s"))

    def _mount(self, directory: Path) -> Path:
        directory.mkdir(exist_ok=True)
        self.box.run("mount", "-t", "tmpfs", "-o", "size=1g,mode=700", "tmpfs", directory)
        self.box.cleanup.callback(self.box.attempt, "umount", "--lazy", directory)
        return directory

    def _attach_clock(self, node: Node) -> Path:
        """Returns the file with the node's offset, which libfaketime reads every second."""
        # libfaketime names its shared memory after process ids, which other PID namespaces use too.
        self.box.run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
        offset = self.box.write("clock", "+0\n")
        node.environment |= {
            "LD_PRELOAD": self.box.run("faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD").strip(),
            "FAKETIME_TIMESTAMP_FILE": str(offset),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }
        return offset
