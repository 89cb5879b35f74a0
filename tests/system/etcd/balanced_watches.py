#!/usr/bin/env python3
# tier: long
# area: store
# summary: Watches behind HAProxy and nginx leave a server that is cut off from its peers
# needs: root ip unshare nsenter haproxy=apt:haproxy nginx=deb:nginx
# takes: 1m
"""The load balancers have no health checks, and can reach every server throughout."""

from harness.addresses import Ports, is_refused
from harness.checks import passed, until
from harness.hosts import Process
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import LoopbackNode, Node
from harness.sandbox import Sandbox, sandbox

HAPROXY = """
listen store
  mode tcp
  balance roundrobin
  bind {bind}
  server a {0}
  server b {1}
  server c {2}
"""
NGINX = """
daemon off; master_process off; pid nginx.pid;
events {{}}
http {{
  access_log off;
  client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
  upstream store {{ server {0}; server {1}; server {2}; }}
  server {{ listen {bind} http2; location / {{ grpc_pass store; grpc_read_timeout 1h; client_body_timeout 1h; }} }}
}}
"""


def deliver(writer: Node, value: str, watches: list[Process]) -> None:
    until("a write succeeds", lambda: writer.skein("put", "key", value))
    for watch in watches:
        watch.wait_for(value)


def main(box: Sandbox) -> None:
    bridge, ports = Bridge(box), Ports()
    machines = [Machine(bridge, number) for number in (1, 2, 3)]
    fixed = {"client": 2379, "peer": 2380, "gossip": 7946, "admin": 9901}
    mesh = Mesh([LoopbackNode(it, it.name, it.address, "--insecure", ports=fixed) for it in machines]).bootstrap()
    watches = []
    for name, config, flags in [("haproxy", HAPROXY, ["-f"]), ("nginx", NGINX, ["-e", "stderr", "-p", ".", "-c"])]:
        bind = ports.address(name)
        box.start(name, name, *flags, box.write(f"{name}.conf", config.format(*mesh.addresses("client"), bind=bind)))
        until(f"{name} listens", lambda it=name: not is_refused(ports.ip, ports[it]))
        watches.append(box.start(f"watch-{name}", "skein", "watch", "key", "--initial", f"--endpoints={bind}"))
    deliver(mesh.server(), "first", watches)
    for server in mesh.servers:
        others = [it for it in mesh.servers if it != server]
        for other in others:
            server.host.ip(f"route add blackhole {other.ip}")
        deliver(others[0], f"without-{server.name}", watches)
        server.host.ip("route flush type blackhole")
        deliver(server, f"with-{server.name}", watches)
        passed(f"both watches deliver while {server.name} is cut off")


if __name__ == "__main__":
    with sandbox(isolated=True) as box:
        main(box)
