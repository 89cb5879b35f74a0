"""The configs of Skein, HAProxy and nginx for a scenario."""

import json
from collections.abc import Sequence

from harness.machines import Machine
from scenario import Route, Scenario

PROXY_PORT, UPSTREAM_PORT, BEHIND_NGINX_PORT, SERVICE_PORT = 8080, 8000, 8001, 7948
# HAProxy's runtime API, and its counterpart of a node's `/ready`.
RUNTIME_API_PORT, MONITOR_PORT = 9000, 9001
# The first two are the examples of docs/traffic/resilience.md.
ROUTES: dict[Route, dict[str, object]] = {
    "timeout": {"timeout": "5s"},
    "retry": {"retry": {"when": ["gateway-error"], "times": 2, "per_try_timeout": "1s"}},
    "patient": {"retry": {"when": ["connect-failure"], "times": 10, "back_off": {"base": "1s", "max": "2s"}}},
    "no-retry": {"retry": {"times": 0}},
    "default": {},
}


def host_name(machine: Machine) -> str:
    return f"{machine.name}.site.test"


def skein(it: Scenario, machines: Sequence[Machine]) -> str:
    hosts = [host_name(machine) if it.fault == "move" else machine.address for machine in machines]
    addresses = [f"{host}:{UPSTREAM_PORT}" for host in hosts]
    is_tcp, is_h2 = it.downstream == "tcp", it.server == "nginx-h2"
    upstream: dict[str, object] = {"kind": "Cluster", "name": "app", "balance": it.balance}
    target: object = "app"
    if it.probe:
        upstream["probe"] = {"http": "/healthz"} | ({"fail_closed": True} if it.fail_closed else {})
    if it.outlier:
        upstream["outlier"] = {}
    if it.fault in ("standby", "probers") and not it.fail_closed:
        upstream["panic_threshold"] = 0
    if it.panics:
        upstream["panic_threshold"] = 50
    if it.upstream == "service":
        target = {"service": "app"}
        instances = [{"node": machine.name, "address": f"127.0.0.1:{UPSTREAM_PORT}"} for machine in machines]
        protocol = "tcp" if is_tcp else "http2" if is_h2 else "http"
        upstream |= {"kind": "Service", "protocol": protocol, "ports": [80]}
        upstream |= {} if it.fault == "deploy" else {"instances": instances}
        upstream |= {"outage_timeout": f"{it.outage_timeout}s"} if it.outage_timeout else {}
    else:
        upstream |= {"service": "app"} if it.upstream == "registered" else {"endpoints": addresses}
        upstream |= {"http": "h2"} if is_h2 else {}
    resources = [upstream]
    if it.upstream == "address":
        resources, target = [], addresses[0]
    listener: dict[str, object] = {"kind": "Listener", "name": "web", "bind": f":{PROXY_PORT}"}
    if is_tcp:
        resources.append(listener | {"protocol": "tcp", "to": target})
    else:
        resources.append(listener | {"protocol": "http"})
        route = {"to": target} | ({"hash": [{"source_ip": True}]} if it.balance in ("ring_hash", "maglev") else {})
        route |= ROUTES[it.route]
        resources.append({"kind": "VirtualHost", "name": "site", "domains": ["*"], "routes": [route]})
    return "\n---\n".join(map(json.dumps, resources))


def haproxy(scenario: Scenario, machines: Sequence[Machine]) -> str:
    def server(it: Machine) -> str:
        if scenario.fault == "move":
            return f"{host_name(it)}:{UPSTREAM_PORT} resolvers dns resolve-prefer ipv4 init-addr none"
        return f"{it.address}:{UPSTREAM_PORT}"

    servers = "\n".join(f"  server {it.name} {server(it)}" for it in machines)
    return f"""
global
  maxconn 1000
  stats socket ipv4@:{RUNTIME_API_PORT} level admin
  grace 1s
resolvers dns
  nameserver site {machines[0].bridge.gateway}:53
frontend monitor
  bind :{MONITOR_PORT}
  mode http
  timeout client 5s
  monitor-uri /ready
  monitor fail if {{ stopping }}
listen web
  bind :{PROXY_PORT}
  mode http
  balance leastconn
  timeout connect 1s
  timeout check 1s
  timeout client 5m
  timeout server 5m
  retries {10 if scenario.route == "patient" else 3}
  option redispatch 1
  retry-on conn-failure empty-response response-timeout
  http-request disable-l7-retry if METH_POST
  option srvtcpka
  srvtcpka-idle 10s
  srvtcpka-intvl 5s
  srvtcpka-cnt 3
  option httpchk GET /healthz
  default-server check inter 1s fall 2 rise 2 on-marked-down shutdown-sessions
{servers}
"""


def nginx(it: Scenario) -> str:
    """One process in front of the application, which neither buffers, retries nor times out."""
    paths = " ".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    return f"""
daemon off; master_process off; pid nginx.pid; events {{ worker_connections 2048; }}
http {{
  access_log off; {paths}
  client_max_body_size 0; client_body_timeout 10m; keepalive_timeout 10m;
  server {{
    listen {UPSTREAM_PORT} backlog={it.backlog} {"http2" if it.server == "nginx-h2" else ""};
    location / {{
      proxy_pass http://127.0.0.1:{BEHIND_NGINX_PORT};
      proxy_http_version 1.1; proxy_buffering off; proxy_request_buffering off;
      proxy_read_timeout 10m; proxy_send_timeout 10m;
      proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection;
    }}
  }}
}}
"""
