"""The machines and what runs on them, set up as docs/start/init-and-join.md describes."""

import itertools
import json
import secrets
import shutil
from collections.abc import Sequence
from pathlib import Path
from string import Template

import yaml
from clients import AGENT, PLACES, SERVERS, Clients
from harness.checks import check, check_equal, until
from harness.client import request
from harness.disks import Disk
from harness.hosts import Host, Process
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.resolver import start_resolver
from harness.sandbox import Sandbox
from portal import Portal

HERE = Path(__file__).parent
SITE = HERE.resolve() / "apps/site"
STORE_NAME = "store.internal"
WAREHOUSE_NAME = "warehouse.test"
CATALOGUE_NAME = "catalogue.internal"
REWRITES = 100
QUOTA_MIB = 32
# The users of the applications in greedy.py.
FILLER, LOCKED_OUT = "reports", "legacy"
SERVER_FLAGS = (
    f"--quota={QUOTA_MIB}MiB",
    f"--tls-san={STORE_NAME}",
    "--audit-log=audit.jsonl",
    "--snapshot-dir=snapshots",
    "--snapshot-interval=5s",
    "--snapshot-keep=6",
)
REDIS = ("redis-server", "--protected-mode", "no", "--unixsocket", "redis.sock", "--save", "")
# Each service's places, its port, and its command, which takes the port as its last argument.
INSTANCES = {
    "web": (PLACES, 8000, ("python3", HERE / "apps/web.py")),
    "api": (PLACES, 8001, ("node", HERE / "apps/api.js", "http2")),
    "billing": (("m2",), 8002, ("node", HERE / "apps/api.js", "http")),
    "cache": ((AGENT,), 6379, (*REDIS, "--port")),
}
# The other services share their machine's network.
ISOLATED = ("web", "cache")


def own_name(address: str) -> str:
    """The host name of one server. Node.js opens no TLS connection that names an IP address as its server."""
    return f"{address.replace('.', '-')}.internal"


class Deployment:
    """`laptop` is the operator's machine. It also runs the clients that are outside the mesh.

    `monitor` is another account on it, whose login has that role.
    """

    # The program that follows the keys of `worker`.
    follower: Process

    def __init__(self, box: Sandbox) -> None:
        box.resolve_services()
        self.laptop, self.bridge = box, Bridge(box)
        self.clients = Clients()
        self.portal = Portal(box, self.bridge.gateway)
        self.warehouse = Machine(self.bridge, 5, "warehouse")
        # The portal's BIND has port 53 of the laptop's first address.
        self._resolver, self._names = f"{self.bridge.subnet}.8", {}
        box.ip(f"address add {self._resolver}/24 dev {Bridge.DEVICE}")
        self.boot_warehouse()
        start_resolver(self._resolver, self._names, ttl=3600)
        self.password = secrets.token_hex(12)
        self.token = secrets.token_hex(12)
        self.release = 1
        self.dashboard_url = ""
        self.monitor = Host("monitor", box.home / "monitor", box.environment)
        self.shared_disk = Disk(box, "servers")
        self._replacements = itertools.count(1)
        (box.home / "published/news").mkdir(parents=True)
        self.nodes = {place: self._new_node(place, place, int(place.removeprefix("m"))) for place in PLACES}
        box.replace_file("/etc/hosts", "")
        self._publish_addresses()

    @property
    def mesh(self) -> Mesh:
        return Mesh([self.nodes[it] for it in SERVERS], [self.nodes[AGENT]])

    def leader(self) -> str:
        leader = self.mesh.leader()
        return next(place for place, node in self.nodes.items() if node is leader)

    def set_up(self) -> None:
        laptop, first = self.laptop, self.mesh.init().server()
        for host, role in ((laptop, "admin"), (self.monitor, "monitor")):
            host.skein("login", first.token(role), f"--name={role}", f"--server={STORE_NAME}", "--timeout=60s")
        # Neither file is written again, whatever happens to the servers.
        self.operate("snapshot", "key", "create", "recovery.key")
        laptop.write("ca.pem", self.operate("ca", "export"))
        laptop.write("token", f"{self.token}\n")
        self.operate("secret", "create", "api", "--from-file=token")
        laptop.write("api.env", "export SCHEME='Bearer'  # of the token\n")
        self.operate("secret", "create", "api-env", "--from-env-file=api.env")
        for name, file in self.portal.secret_files.items():
            self.operate("secret", "create", name, f"--from-file=key={file}")
        values = {"SITE": SITE, "HOME": laptop.home, "LAPTOP": self.bridge.gateway, "WAREHOUSE": WAREHOUSE_NAME}
        for file in shutil.copytree(HERE / "config/mesh", laptop.home / "config").iterdir():
            file.write_text(Template(file.read_text()).substitute(values))
        self._import_rewrites()
        self.apply("--wait")
        for place in PLACES:
            self.start_instances(place)
        self._add_user("shop", "/shop/")
        self._add_user("blog", "/skein/config/blog/")
        for user in (FILLER, LOCKED_OUT):
            self._add_user(user, f"/{user}/")
        self._register_archive()
        laptop.write("site-root.pem", until("the internal root exists", lambda: laptop.skein("cert", "root")))
        dashboard = laptop.start("ui", "skein", "ui", "--no-open", "--timeout=60s", "-o", "json")
        dashboard.wait_for("}")
        self.dashboard_url = json.loads(dashboard.output())["url"]
        self.wait_for_instances()
        for place in PLACES:
            self.start_worker(place)
        self.portal.sign_in(first, self.nodes[AGENT])
        for program in ("visitors", "staff", "orders"):
            self.clients.start(program, laptop, PLACES)

    def _import_rewrites(self) -> None:
        """Adds the redirects of the former catalogue, which nginx used to serve, to the listener on port 80."""
        rules = "".join(f"rewrite ^/shelf{it}/(.*)$ /items/{it}/$1 permanent;\n" for it in range(REWRITES))
        file = self.laptop.write("catalogue.conf", f"server {{ listen 80; server_name {CATALOGUE_NAME};\n{rules}}}\n")
        documents = yaml.safe_load_all(self.laptop.skein("import", "nginx", file))
        [host] = [it for it in documents if it["kind"] == "VirtualHost"]
        host |= {"listeners": ["http"], "domains": [CATALOGUE_NAME]}
        self.laptop.write("config/catalogue.yaml", yaml.safe_dump(host))

    def operate(self, *arguments: object) -> str:
        """Runs a command of the operator, with patience for a busy test machine."""
        return self.laptop.skein(*arguments, "--timeout=60s")

    def apply(self, *flags: str) -> None:
        self.operate("apply", "-f", "config", "--owner=git", "--prune", *flags)

    def replace_machine(self, place: str) -> None:
        """The new machine has another name and another address, and an empty disk."""
        old, count = self.nodes[place].host, next(self._replacements)
        in_use = {node.ip for node in self.nodes.values()}
        numbers = (10 + it % 240 for it in itertools.count(count))
        number = next(it for it in numbers if f"{self.bridge.subnet}.{it}" not in in_use)
        self.nodes[place] = self._new_node(place, f"{place}-{count}", number)
        self._publish_addresses()
        old.power_off()

    def crash(self, place: str) -> None:
        """Kills every process of the machine, and closes the stored sockets."""
        node = self.nodes[place]
        node.host.kill_all()
        node.store.clear()

    def boot(self, place: str, *arguments: str) -> None:
        """Starts the node, with its last arguments by default, and then the services."""
        node = self.nodes[place].start(*arguments).wait_until_ready()
        until(f"{node.name} runs services", lambda: node.host.skein("run", "worker", "--", "echo"))
        until(f"{node.name} is ready for traffic", node.is_ready)
        self.start_instances(place)
        self.wait_for_instances([place])
        self.start_worker(place)

    def boot_warehouse(self) -> None:
        """A machine without a node, whose application is an endpoint of the Cluster `stock`.

        Each boot gives it another address, long before the TTL of its name expires.
        """
        self.warehouse.renumber(6 if self.warehouse.address.endswith(".5") else 5)
        self._names[WAREHOUSE_NAME] = self.warehouse.address
        self.warehouse.connect()
        self.warehouse.start("stock", "python3", HERE / "apps/warehouse.py", self.warehouse.address)

    def join(self, place: str) -> None:
        self.boot(place, "join", self.operate("token", "create", "--role=server").strip())
        self.nodes[place].process.wait_for("Joined mesh")

    def start_instances(self, place: str) -> None:
        # Forward auth dials the machine's loopback, where the isolated `web` cannot be reached.
        self.nodes[place].host.start("sessions", "python3", HERE / "apps/web.py", 8000)
        current = self.link_release(place, ".")
        for name, (places, port, command) in INSTANCES.items():
            if place in places:
                flags = [f"--port={port}", *(["--isolate"] if name in ISOLATED else [])]
                flags += [f"--working-dir={current}"] if name == "api" else []
                self.nodes[place].host.start(name, "skein", "run", name, *flags, "--", *command, port)

    def link_release(self, place: str, directory: str) -> Path:
        """Sets the release that `api` takes at its next start, relative to the machine's home."""
        link = self.nodes[place].host.home / "current"
        link.unlink(missing_ok=True)
        link.symlink_to(directory)
        return link

    def start_worker(self, place: str) -> None:
        self.clients.start("worker", self.nodes[place].host, [place])

    def wait_for_instances(self, places: Sequence[str] = PLACES) -> None:
        """Waits until the instances at `places` are healthy, as the first of them, a server, sees it."""
        wanted = {(name, self.nodes[it].name) for name, (at, *_) in INSTANCES.items() for it in at if it in places}

        def are_healthy() -> bool:
            services = self.nodes[places[0]].json("services")["services"]
            instances = [(service["name"].split("/")[1], it) for service in services for it in service["instances"]]
            healthy = {(name, it["node"]) for name, it in instances if it["state"] == "healthy"}
            check(wanted <= healthy, f"not {sorted(wanted - healthy)}")
            return True

        until("all instances are healthy", are_healthy)

    def dashboard(self, page: str) -> dict:
        response = request(f"{self.dashboard_url}api/{page}")
        check_equal(f"the dashboard's status ({response.text[:200]})", response.status, 200)
        return response.json()

    def _publish_addresses(self) -> None:
        laptop, addresses = self.laptop, {place: node.ip for place, node in self.nodes.items()}
        entries = [f"{addresses[it]} {STORE_NAME} {own_name(addresses[it])}\n" for it in SERVERS]
        laptop.write("hosts", "127.0.0.1 localhost\n" + "".join(entries))
        laptop.write("addresses.new", json.dumps(addresses)).replace(laptop.home / "addresses.json")

    def _new_node(self, place: str, name: str, number: int) -> Node:
        machine = Machine(self.bridge, number, name)
        flags = (*SERVER_FLAGS, f"--tls-san={own_name(machine.address)}") if place in SERVERS else ()
        flags += (f"--dns-servers={self._resolver}:53", f"--files-root={self.laptop.home / 'published'}")
        node = Node(machine, f"--config={HERE / 'config/node.yaml'}", f"--files-root={SITE}", *flags, supervised=True)
        return self.shared_disk.attach(node) if place in SERVERS else node

    def _register_archive(self) -> None:
        """Registers so many endpoints with etcdctl that the agent receives only a sample."""
        prefix = "/skein/endpoints/default/archive/"
        self._add_user("archive", prefix)
        flags = [f"--endpoints=https://{self.nodes[SERVERS[0]].address('client')}", "--cacert=ca.pem"]
        flags += [f"--user=archive:{self.password}", "--dial-timeout=30s", "--command-timeout=30s"]
        for first in range(1, 1101, 100):
            puts = "".join(f"put {prefix}{it} 192.0.2.1:{it}\n" for it in range(first, first + 100))
            self.laptop.run("etcdctl", *flags, "txn", stdin=f"\n{puts}\n\n")

    def _add_user(self, name: str, prefix: str) -> None:
        self.operate("user", "add", name, "--new-password-file", self.laptop.write(f"{name}.password", self.password))
        self.operate("role", "add", name)
        self.operate("role", "grant-permission", name, "readwrite", prefix, "--prefix")
        self.operate("user", "grant-role", name, name)
