"""One upstream and the proxies in front of it, all of the same kind of job.

Owns the peers' configs: one worker each, connections to the upstream kept. Measures nothing.
"""

import dataclasses
import pathlib
import resource
import subprocess
import urllib.error
import urllib.request

from . import members, sink
from .process import Process, Stage, free_port, wait_for
from .run import Run
from .table import BASELINE, OURS

ANSWER = "skein bench: forty-eight bytes make this answer.\\n"
# So many idle connections are measured. HAProxy and Skein reserve two files for each, and some for themselves.
IDLE = min(10_000, resource.getrlimit(resource.RLIMIT_NOFILE)[1] // 2 - 300)


@dataclasses.dataclass
class Job:
    """What the proxies do."""

    # How clients speak: http, tls, h2c, h2 (over TLS), h3.
    front: str = "http"
    # Whether each request is logged as JSON.
    log: bool = False
    # Calls of gRPC, HTTP/2 on both sides; the upstream is a store of ours, which answers health checks.
    grpc: bool = False
    # The upstream that responds over HTTP/2: nginx or nghttpd.
    h2_upstream: str = ""
    # Bytes are passed on, whatever they say.
    tcp: bool = False
    # Routes and clusters; the last route is the one that requests take.
    routes: int = 1
    clusters: int = 1
    names: tuple = ("nginx", "HAProxy", "Envoy", OURS)
    # Of Skein alone; everybody else has one.
    workers: int = 1
    # A file that the upstream serves, instead of 48 bytes for everything.
    file: str = ""
    # The upstream takes bodies, whatever is asked for.
    takes: bool = False
    # A directory that nginx and Skein serve themselves, instead of proxying.
    root: str = ""
    # What is not in `root` goes to the upstream.
    falls_back: bool = False
    # A Lua script with which wrk chooses its requests.
    script: str = ""
    # Whether each of those requests fails, instead of none.
    fails: bool = False
    # How many connections wrk opens.
    connections: int = 64

    @property
    def tls(self):
        return self.front in ("tls", "h2", "h3")

    @property
    def h2(self):
        return self.front in ("h2c", "h2")

    @property
    def has_h2_upstream(self) -> bool:
        return self.grpc or bool(self.h2_upstream)

    @property
    def path(self):
        """What requests ask for."""
        if self.grpc:
            return "/grpc.health.v1.Health/Check"
        return f"/r{self.routes - 1}/x" if self.routes > 1 else f"/{self.file}"

    def url(self, port):
        return f"{'https' if self.tls else 'http'}://127.0.0.1:{port}{self.path}"


class Lineup:
    """The upstream and every proxy that is installed: `proxies` is their process and port by name."""

    def __init__(self, run, stage, name, job, files=None):
        self.run, self.stage, self.job = run, stage, job
        self.folder, self.upstream, self.origin = run.folder(name), free_port(), None
        if job.tls:
            _certificate(self.folder)
        if job.grpc:
            store = members.Skein(stage, run.tools, self.folder / "upstream", count=1)
            store.leader()
            self.upstream = int(store.clients[0].rsplit(":", 1)[1])
        elif job.takes:
            sink.start(self.upstream)
        elif job.h2_upstream == "nghttpd":
            self.origin = _nghttpd(run, stage, self.folder, self.upstream)
        else:
            self.origin = upstream(run, stage, self.folder, self.upstream, files, job.has_h2_upstream)
        self.proxies = {}
        start = {"nginx": self._nginx, "HAProxy": self._haproxy, "Envoy": self._envoy,
                 OURS: self._skein}
        for one in job.names:
            if one == OURS or run.tools.has(one):
                port = free_port()
                self.proxies[one] = (start[one](port), port)
        if run.baseline and OURS in job.names:
            port = free_port()
            self.proxies[BASELINE] = (self._skein(port, run.baseline, BASELINE), port)
        if not (job.h2 or job.tls):
            for one, (_, port) in self.proxies.items():
                wait_for(f"an answer through {one}", lambda: answers(job.url(port)))

    def _write(self, name, text):
        path = self.folder / name
        path.write_text(text)
        return path

    def _nginx(self, port):
        config = self._write("nginx.conf", nginx(self.job, self.folder, port, self.upstream))
        return self.stage.start("nginx", [self.run.tools.paths["nginx"], "-p", self.folder, "-c",
                                          config], self.folder / "nginx.log")

    def _haproxy(self, port):
        config = self._write("haproxy.cfg", haproxy(self.job, self.folder, port, self.upstream))
        return self.stage.start("HAProxy", [self.run.tools.paths["HAProxy"], "-db", "-f", config],
                                self.folder / "haproxy.log")

    def _envoy(self, port):
        config = self._write("envoy.yaml", envoy(self.job, self.folder, port, self.upstream))
        return self.stage.start("Envoy", [self.run.tools.paths["Envoy"], "--concurrency", "1",
                                          "--use-dynamic-base-id", "--log-level", "error",
                                          "-c", config],
                                self.folder / "envoy.log")

    def _skein(self, port, tools=None, name="skein"):
        store = members.Skein(self.stage, tools or self.run.tools, self.folder / name, count=1,
                              workers=self.job.workers, flags=["--files-root", self.job.root] if self.job.root else [])
        store.leader()
        store.apply(skein(self.job, self.folder, port, self.upstream))
        return store.processes[0]


def upstream(run, stage, folder, port, files=None, h2=False):
    """Starts an nginx that gives 48 bytes for everything, or files."""
    content = f"root {files};" if files else f'return 200 "{ANSWER}";'
    config = folder / "upstream.conf"
    config.write_text(UPSTREAM.format(folder=folder, port=f"{port} http2" if h2 else port, content=content))
    command = [run.tools.need("nginx"), "-p", folder, "-c", config]
    return stage.start("upstream", command, folder / "upstream.log")


def _nghttpd(run: Run, stage: Stage, folder: pathlib.Path, port: int) -> Process:
    """Starts an nghttpd that serves the 48 bytes over HTTP/2."""
    (folder / "index.html").write_text(ANSWER.replace("\\n", "\n"))
    command = [run.tools.need("nghttpd"), "--no-tls", "--address=127.0.0.1", f"--htdocs={folder}", port]
    return stage.start("upstream", command, folder / "upstream.log")


def answers(url):
    """Whether there is a 200."""
    head = urllib.request.Request(url, method="HEAD")
    try:
        with urllib.request.urlopen(head, timeout=2) as answer:
            return answer.status == 200
    except (urllib.error.URLError, OSError):
        return False


def _certificate(folder):
    """A self-signed one of P-256, its key, and both in one file for HAProxy."""
    key, cert = folder / "key.pem", folder / "cert.pem"
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
         "-days", "30", "-subj", "/CN=bench", "-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost",
         "-keyout", str(key), "-out", str(cert)], check=True, capture_output=True)
    (folder / "both.pem").write_text(cert.read_text() + key.read_text())
    for file in (key, cert, folder / "both.pem"):
        file.chmod(0o644)


# An nginx that is only unpacked lacks its directories below /var.
TEMP_PATHS = " ".join(f"{it}_temp_path {it};" for it in ("client_body", "fastcgi", "proxy", "scgi", "uwsgi"))
UPSTREAM = """
worker_processes 1; daemon off; pid {folder}/upstream.pid; error_log {folder}/upstream.err;
events {{ worker_connections 16384; }}
http {{
  """ + TEMP_PATHS + """
  access_log off; keepalive_requests 100000000; keepalive_timeout 600s; sendfile on;
  client_max_body_size 1g; client_body_buffer_size 128k;
  server {{ listen 127.0.0.1:{port} backlog=4096; location / {{ {content} }} }}
}}
"""


def nginx(job, folder, port, upstream):
    words = (" ssl" if job.tls else "") + (" http2" if job.h2 else "") + " backlog=4096"
    if job.front == "h3":
        words = " quic reuseport; quic_gso on"
    tls = f"""
    ssl_certificate {folder}/cert.pem; ssl_certificate_key {folder}/key.pem;
    ssl_protocols TLSv1.3; ssl_session_tickets off;""" if job.tls else ""
    log = f"""
  log_format bench escape=json '{{"time":"$time_iso8601","client":"$remote_addr",'
    '"method":"$request_method","host":"$host","path":"$request_uri","status":$status,'
    '"bytes_sent":$body_bytes_sent,"duration":$request_time,"upstream":"$upstream_addr",'
    '"user_agent":"$http_user_agent","request_id":"$request_id"}}';
  access_log {folder}/access.log bench;""" if job.log else "access_log off;"
    proxied = 'proxy_pass http://up; proxy_http_version 1.1; proxy_set_header Connection "";'
    passed = ("grpc_pass grpc://up;" if job.grpc else
              f"root {job.root}; sendfile on; tcp_nopush on; log_not_found off;" if job.root else proxied)
    if job.falls_back:
        passed += f" try_files $uri @app; }} location @app {{ {proxied}"
    return f"""
worker_processes 1; daemon off; pid {folder}/nginx.pid; error_log {folder}/nginx.err;
events {{ worker_connections 16384; }}
http {{
  {TEMP_PATHS}
  {log}
  keepalive_requests 100000000; keepalive_timeout 600s;
  client_max_body_size 1g; proxy_request_buffering off; proxy_buffering on; proxy_max_temp_file_size 0;
  upstream up {{ server 127.0.0.1:{upstream}; keepalive 256; keepalive_requests 100000000; }}
  server {{
    listen 127.0.0.1:{port}{words};{tls}
    location / {{
      {passed}
    }}
  }}
}}
"""


def haproxy(job, folder, port, upstream):
    words = (f" ssl crt {folder}/both.pem ssl-min-ver TLSv1.3 no-tls-tickets" if job.tls else "")
    words += {"h2": " alpn h2", "h2c": " proto h2"}.get(job.front, "")
    log = """
  log stdout format raw local0
  log-format '{"time":"%tr","client":"%ci","method":"%HM","path":"%HU","status":%ST,"bytes_sent":%B,"duration":%Ta,"upstream":"%si:%sp","id":"%ID"}'
""" if job.log else ""
    return f"""
global
  nbthread 1
  maxconn {IDLE + 100}
defaults
  mode {"tcp" if job.tcp else "http"}
  timeout connect 5s
  timeout client 600s
  timeout server 60s
  timeout http-keep-alive 600s
frontend in
  bind 127.0.0.1:{port}{words}{log}
  default_backend up
backend up
  {"" if job.tcp else "http-reuse always"}
  server up 127.0.0.1:{upstream}{" proto h2" if job.has_h2_upstream else ""}
"""


def envoy(job, folder, port, upstream):
    address = lambda port: f"socket_address: {{ address: 127.0.0.1, port_value: {port} }}"
    protocol = """
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: { http2_protocol_options: {} }""" if job.has_h2_upstream else ""
    clusters = "".join(f"""
  - name: c{at}
    type: STATIC{protocol}
    load_assignment:
      cluster_name: c{at}
      endpoints: [{{ lb_endpoints: [{{ endpoint: {{ address: {{ {address(upstream)} }} }} }}] }}]"""
                       for at in range(job.clusters))
    prefixes = ["/"] if job.routes == 1 else [f"/r{at}/" for at in range(job.routes)]
    routes = "".join(
        f"\n              - {{ match: {{ prefix: {prefix} }}, route: {{ cluster: c{at % job.clusters} }} }}"
        for at, prefix in enumerate(prefixes))
    tls = f"""
      transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext
          common_tls_context:
            alpn_protocols: [{"h2" if job.h2 else "http/1.1"}]
            tls_params: {{ tls_minimum_protocol_version: TLSv1_3 }}
            tls_certificates:
            - certificate_chain: {{ filename: {folder}/cert.pem }}
              private_key: {{ filename: {folder}/key.pem }}""" if job.tls else ""
    listen, codec = f"{{ {address(port)} }}", ""
    if job.front == "h3":
        listen = f"""{{ socket_address: {{ address: 127.0.0.1, port_value: {port}, protocol: UDP }} }}
    udp_listener_config: {{ quic_options: {{}}, downstream_socket_config: {{ prefer_gro: true }} }}"""
        codec = "\n          codec_type: HTTP3"
        tls = f"""
      transport_socket:
        name: envoy.transport_sockets.quic
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.quic.v3.QuicDownstreamTransport
          downstream_tls_context:
            common_tls_context:
              tls_certificates:
              - certificate_chain: {{ filename: {folder}/cert.pem }}
                private_key: {{ filename: {folder}/key.pem }}"""
    log = f"""
          access_log:
          - name: envoy.access_loggers.file
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog
              path: {folder}/envoy-access.log
              log_format:
                json_format: {{ time: "%START_TIME%", client: "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%", method: "%REQ(:METHOD)%", host: "%REQ(:AUTHORITY)%", path: "%REQ(:PATH)%", status: "%RESPONSE_CODE%", flags: "%RESPONSE_FLAGS%", bytes_sent: "%BYTES_SENT%", duration: "%DURATION%", upstream: "%UPSTREAM_HOST%", user_agent: "%REQ(USER-AGENT)%", request_id: "%REQ(X-REQUEST-ID)%" }}""" if job.log else ""
    if job.tcp:
        filters = """
      - name: envoy.filters.network.tcp_proxy
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          stat_prefix: bench
          cluster: c0"""
    else:
        filters = f"""
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: bench{codec}{log}
          route_config:
            virtual_hosts:
            - name: all
              domains: ["*"]
              routes:{routes}
          http_filters:
          - name: envoy.filters.http.router
            typed_config: {{ "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }}"""
    return f"""
static_resources:
  listeners:
  - address: {listen}
    filter_chains:
    - filters:{filters}{tls}
  clusters:{clusters}
"""


def skein(job, folder, port, upstream):
    tls = f"""
tls:
  certificates: [{{ certificate_chain: {folder}/cert.pem, private_key: {folder}/key.pem }}]
  minimum_version: TLSv1_3""" if job.tls else ""
    if job.front == "h3":
        tls += "\nhttp3: true"
    clusters = "".join(
        f"---\nkind: Cluster\nname: c{at}\nendpoints: [\"127.0.0.1:{upstream}\"]\n"
        + ("http: h2\n" if job.has_h2_upstream else "")
        for at in range(job.clusters))
    to = "\nto: c0" if job.tcp else ""
    listener = f"""
kind: Listener
name: bench
bind: "127.0.0.1:{port}"
protocol: {"tcp" if job.tcp else "http"}{to}{tls}
"""
    log = "---\nkind: Defaults\naccess_log: json\n" if job.log else ""
    if job.tcp:
        return listener + clusters
    return listener + log + skein_routes(job) + clusters


def skein_routes(job):
    """The virtual host; a thousand routes each, as one resource has a limit."""
    if job.routes == 1:
        action = f"files: {{ root: {job.root} }}" if job.root else "to: c0"
        if job.falls_back:
            action = f"files: {{ root: {job.root}, index: [] }}, to: c0"
        return f"---\nkind: VirtualHost\nname: bench\ndomains: [\"*\"]\nroutes: [{{ {action} }}]\n"
    routes = "".join(
        f"\n- {{ match: {{ path_prefix: /r{at} }}, to: c{at % job.clusters} }}"
        for at in range(job.routes))
    return f"---\nkind: VirtualHost\nname: bench\ndomains: [\"*\"]\nroutes:{routes}\n"
