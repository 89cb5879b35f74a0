"""The paths to the applications: directly, through a peer, and through Skein. Each has as few settings as it can."""

import re
import signal
from dataclasses import dataclass

from clients import IP
from harness.addresses import Ports, is_refused
from harness.checks import check, until
from harness.hosts import Process
from harness.nodes import LoopbackNode
from harness.sandbox import Sandbox

CADDY = """{{
  admin unix/{home}/{name}.sock
  auto_https off
  default_bind 127.0.0.1
  servers :{grpc} {{
    protocols h1 h2c
  }}
}}
http://:{h1} {{
  reverse_proxy {app}
}}
https://:{h2} {{
  tls {home}/site.pem {home}/site.key
  reverse_proxy {app}
}}
http://:{limited} {{
  request_body {{
    max_size 1MiB
  }}
  reverse_proxy {app}
}}
http://:{grpc} {{
  reverse_proxy h2c://{grpc_app}
}}
"""
# What nginx's manual prescribes for WebSockets, and capacity for the crowds. Its timeouts are the defaults.
NGINX = """
daemon off; user root; pid {name}.pid;
events {{ worker_connections 16000; }}
http {{
  access_log off; client_max_body_size 0;
  client_body_temp_path {name}.tmp; proxy_temp_path {name}.tmp;
  fastcgi_temp_path {name}.tmp; uwsgi_temp_path {name}.tmp; scgi_temp_path {name}.tmp;
  ssl_certificate site.pem; ssl_certificate_key site.key;
  map $http_upgrade $connection_header {{ default upgrade; "" ""; }}
  proxy_http_version 1.1;
  proxy_set_header Host $http_host;
  proxy_set_header Upgrade $http_upgrade;
  proxy_set_header Connection $connection_header;
  server {{ listen 127.0.0.1:{h1}; listen 127.0.0.1:{h2} ssl http2; location / {{ proxy_pass http://{app}; }} }}
  server {{ listen 127.0.0.1:{limited}; client_max_body_size 1m; location / {{ proxy_pass http://{app}; }} }}
  server {{ listen 127.0.0.1:{grpc} http2; location / {{ grpc_pass {grpc_app}; }} }}
}}
"""
HAPROXY = """
global
  maxconn 4000
listen tcp
  bind 127.0.0.1:{tcp}
  server app {tcp_app}
"""
NODE = """
{{ kind: Listener, name: plain, bind: ":{h1}", protocol: http }}
---
kind: Listener
name: secure
bind: ":{h2}"
protocol: http
http3: true
tls: {{ certificates: [{{ certificate_chain: {home}/site.pem, private_key: {home}/site.key }}] }}
---
{{ kind: VirtualHost, name: site, listeners: [plain, secure], domains: ["*"], routes: [{{ to: "{app}" }}] }}
---
{{ kind: Listener, name: limited, bind: ":{limited}", protocol: http }}
---
kind: VirtualHost
name: limited
listeners: [limited]
domains: ["*"]
routes: [{{ to: "{app}", max_request_body: 1MiB }}]
---
{{ kind: Listener, name: grpc, bind: ":{grpc}", protocol: http }}
---
{{ kind: VirtualHost, name: grpc, listeners: [grpc], domains: ["*"], routes: [{{ to: "{grpc_app}" }}] }}
---
{{ kind: Listener, name: tcp, bind: ":{tcp}", protocol: tcp, to: "{tcp_app}" }}
"""
CLUSTER = '\n---\n{{ kind: Cluster, name: {name}, endpoints: ["{endpoint}"] }}\n'


@dataclass(frozen=True)
class Applications:
    """Their ports."""

    http: int
    grpc: int
    tcp: int


class Proxy:
    """One instance of a path. `ports` is indexed by protocol; `limited` is HTTP/1.1 with a body limit of 1 MiB."""

    label: str
    protocols: tuple[str, ...]
    has_tls = True
    stop_signal = signal.SIGTERM

    def __init__(self, box: Sandbox, applications: Applications, group: str) -> None:
        self.box, self.applications, self.name = box, applications, f"{self.label}-{group}"
        self.processes: list[Process] = []
        ports = Ports()
        self.ports = {name: ports[name] for name in ["h1", "h2", "limited", "grpc", "tcp"]}
        self.ports["h3"] = self.ports["h2"]
        self.upstreams = {
            "app": f"{IP}:{applications.http}",
            "grpc_app": f"{IP}:{applications.grpc}",
            "tcp_app": f"{IP}:{applications.tcp}",
        }

    def start(self) -> None:
        self._launch()
        ports = [self.ports[it] for it in self.protocols]
        until(f"{self.name} listens", lambda: not any(is_refused(IP, port) for port in ports))

    def change(self) -> None:
        """Activates another config that leads to the same endpoints."""

    def stop(self) -> None:
        """Begins a graceful shutdown."""
        for process in self.processes:
            process.send_signal(self.stop_signal)

    def kill(self) -> None:
        for process in self.processes:
            process.kill()

    def _launch(self) -> None:
        raise NotImplementedError

    def _render(self, template: str, **overrides: str) -> str:
        return template.format(home=self.box.home, name=self.name, **self.ports, **{**self.upstreams, **overrides})

    def _run(self, *command: object, suffix: str = "") -> Process:
        self.processes.append(self.box.start(self.name + suffix, *command))
        return self.processes[-1]


class Direct(Proxy):
    """The application speaks only HTTP/1.1, which is therefore also the baseline for HTTP/2 and HTTP/3."""

    label, protocols = "direct", ("h1", "grpc", "tcp")

    def start(self) -> None:
        it = self.applications
        self.ports = {"h1": it.http, "limited": it.http, "grpc": it.grpc, "tcp": it.tcp}


class Caddy(Proxy):
    label, protocols = "caddy", ("h1", "h2", "h3", "grpc")

    def change(self) -> None:
        self.box.run("caddy", "reload", "--force", *self.flags)

    def _launch(self) -> None:
        self.flags = ["--adapter=caddyfile", "--config", self.box.write(f"{self.name}.conf", self._render(CADDY))]
        self._run("caddy", "run", *self.flags).wait_for("serving initial configuration")


class Nginx(Proxy):
    label, protocols, stop_signal = "nginx", ("h1", "h2", "grpc"), signal.SIGQUIT

    def change(self) -> None:
        self.processes[0].send_signal(signal.SIGHUP)

    def _launch(self) -> None:
        config = self.box.write(f"{self.name}.conf", self._render(NGINX))
        self._run("nginx", "-p", self.box.home, "-e", "stderr", "-c", config)


class Haproxy(Proxy):
    """The peer for TCP, for which Caddy and nginx need modules."""

    label, protocols, stop_signal = "haproxy", ("tcp",), signal.SIGUSR1

    def change(self) -> None:
        self.processes[0].send_signal(signal.SIGUSR2)

    def _launch(self) -> None:
        self._run("haproxy", "-W", "-f", self.box.write(f"{self.name}.conf", self._render(HAPROXY)))


class Serve(Proxy):
    """One `skein serve` for each application. Without a domain it has no TLS, so HTTP/2 is h2c."""

    label, protocols, has_tls = "serve", ("h1", "h2", "grpc"), False

    def change(self) -> None:
        for arguments in self.sites:
            printed = self.box.skein("serve", *arguments, "--print")
            (host,) = (it for it in printed.split("---\n") if "kind: VirtualHost" in it)
            endpoint = re.search(r'to: "(.+?)"', host)
            check(endpoint, f"`serve --print` has no address: {printed}")
            config = host.replace(endpoint[0], "to: app") + CLUSTER.format(name="app", endpoint=endpoint[1])
            self.box.skein("apply", "-f", "-", "--wait", "--timeout=60s", arguments[-1], stdin=config)

    def _launch(self) -> None:
        self.ports["h2"] = self.ports["limited"] = self.ports["h1"]
        self.sites = []
        for protocol, port in {"h1": self.applications.http, "grpc": self.applications.grpc}.items():
            site = [f":{port}", f"--listen={IP}:{self.ports[protocol]}", f"--data-dir={self.name}-{protocol}"]
            self.sites.append(site)
            self._run("skein", "serve", *site, suffix=f"-{protocol}").wait_for("Serving")


class Address(Proxy):
    """A node whose routes name addresses. The change replaces them with Clusters."""

    label, protocols, uses_clusters = "address", ("h1", "h2", "h3", "grpc", "tcp"), False

    def change(self) -> None:
        self._apply(not self.uses_clusters)

    def _launch(self) -> None:
        self.node = LoopbackNode(self.box, self.name, IP, "--workers=1").start("node")
        self.processes.append(self.node.process)
        self.node.wait_until_ready()
        self._apply(self.uses_clusters)

    def _apply(self, uses_clusters: bool) -> None:
        names = {key: key.replace("_", "-") for key in self.upstreams} if uses_clusters else {}
        clusters = (CLUSTER.format(name=name, endpoint=self.upstreams[key]) for key, name in names.items())
        self.node.apply(self._render(NODE, **names) + "".join(clusters), "--wait")


class Cluster(Address):
    """A node whose routes name Clusters that have only endpoints. The change leaves the Clusters unused."""

    label, uses_clusters = "cluster", True


PEERS, SKEINS = [Caddy, Nginx, Haproxy], [Serve, Address, Cluster]
PATHS = [Direct, *PEERS, *SKEINS]
