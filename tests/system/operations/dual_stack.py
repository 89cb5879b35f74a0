#!/usr/bin/env python3
# tier: ci
# area: proxy operations
# summary: A listener with only a port serves IPv4 and IPv6, unless `bind_ipv6` is off
# needs: root ip unshare nsenter
"""Sends HTTP and UDP over both IP families to an agent, while `bind_ipv6` changes and while it restarts alone.

The server's machine has IPv6 disabled.
"""

import http.client
import socket
import threading
from pathlib import Path

from harness.checks import TIMEOUT_SECONDS, check_equal, confirm, passed, skip, until
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import sandbox
from harness.upstreams import Handler, Upstream

CLIENT_V6, AGENT_V6, WEB, ECHO = "fd88::fe", "fd88::2", 8080, 5353
CONFIG = """
{{kind: Listener, name: echo, bind: ":5353", protocol: udp, to: echo, idle_timeout: 1s}}
---
{{kind: Cluster, name: echo, endpoints: ["{client}:5353"]}}
---
{{kind: Cluster, name: site, endpoints: ["{upstream}"]}}
---
kind: VirtualHost
name: site
domains: ["*"]
filters: [{{authorize: {{deny: [{{path: /private, client_ips: [{client}/32]}}]}}}}]
routes: [{{to: site}}]
---
"""


class ForwardedFor(Handler):
    def do_GET(self) -> None:
        self.respond(200, self.headers["x-forwarded-for"])


def web(bind: str) -> str:
    return f"{{kind: Listener, name: web, bind: '{bind}', protocol: http}}"


def echo(upstream: socket.socket) -> None:
    while True:
        upstream.sendto(*upstream.recvfrom(64))


def send_datagram(ip: str) -> socket.socket:
    client = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM)
    client.settimeout(TIMEOUT_SECONDS)
    client.connect((ip, ECHO))
    client.send(b"ping")
    return client


def send_request(ip: str, path: str = "/") -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection(ip, WEB, timeout=TIMEOUT_SECONDS)
    connection.request("GET", path)
    return connection


def serves(ip: str) -> bool:
    try:
        return send_request(ip).getresponse().status == 200
    except ConnectionRefusedError:
        return False


def check_clients(agent: Node, client_v4: str) -> None:
    for ip, client, status in ((agent.ip, client_v4, 403), (AGENT_V6, CLIENT_V6, 200)):
        check_equal("x-forwarded-for", send_request(ip).getresponse().read().decode(), client)
        check_equal("the status under an IPv4 rule", send_request(ip, "/private").getresponse().status, status)
        check_equal("the datagram", send_datagram(ip).recv(64), b"ping")
    passed("a new mesh serves both families, and each client has the address of its own")


def check_setting(server: Node, agent: Node) -> None:
    kept = send_request(agent.ip)
    for defaults, has_ipv6 in (("bind_ipv6: false", False), ("trusted_hops: 0", False), ("bind_ipv6: true", True)):
        kept.getresponse().read()
        server.apply(f"{{kind: Defaults, {defaults}}}", "--wait", "--accept-impact")
        check_equal(f"IPv6 with {defaults}", serves(AGENT_V6), has_ipv6)
        kept.request("GET", "/")
    confirm(kept.getresponse().status == 200, "the setting switches IPv6, and an IPv4 connection stays open")


def check_moves(server: Node, agent: Node) -> None:
    for host, families in (("[::]", [False, True]), ("", [True, True]), ("0.0.0.0", [True, False]), ("", [True, True])):
        server.apply(web(f"{host}:{WEB}"), "--wait")
        check_equal(f"the families of {host}:{WEB}", [serves(agent.ip), serves(AGENT_V6)], families)
    other = agent.host.start("other", "python3", "-u", "-m", "http.server", "--bind=127.0.0.1", "9900")
    other.wait_for("Serving")
    server.apply(web(":9900"))
    agent.process.wait_for("9900 is in use")
    confirm(serves(agent.ip) and serves(AGENT_V6), "a listener that cannot move keeps both families")
    server.apply(web(f":{WEB}"), "--wait")
    revision = server.json("status")["config_revision"]
    until("the agent has saved the config", lambda: saved_revision(agent) == revision)


def saved_revision(node: Node) -> int:
    return int(node.json("config", "history", "--local", f"--data-dir={node.data_dir}")["versions"][0]["version"])


def check_restart_alone(server: Node, agent: Node) -> None:
    server.kill()
    agent.stop()
    queued = [(send_request(ip), send_datagram(ip)) for ip in (agent.ip, AGENT_V6)]
    agent.start()
    is_served = all(tcp.getresponse().status == 200 and udp.recv(64) == b"ping" for tcp, udp in queued)
    confirm(is_served, "without a server, the next process serves what the stored sockets of both families queued")

    agent.stop()
    agent.store.clear()
    agent.flags.append("--proxy-ip=::")
    agent.start().wait_until_ready()
    confirm(serves(agent.ip) and serves(AGENT_V6), "--proxy-ip :: serves IPv4 too")


def main() -> None:
    if not Path("/proc/net/if_inet6").exists():
        skip("the kernel has no IPv6")
    with sandbox(isolated=True) as box:
        bridge = Bridge(box)
        server, agent = (Node(Machine(bridge, n), "--workers=2", "--drain-time=1s", supervised=n == 2) for n in (1, 2))
        server.host.run("sh", "-c", "echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6")
        box.ip(f"address add {CLIENT_V6}/64 dev {Bridge.DEVICE} nodad")
        agent.host.ip(f"address add {AGENT_V6}/64 dev eth0 nodad")
        datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        datagrams.bind((bridge.gateway, ECHO))
        threading.Thread(target=echo, args=[datagrams], daemon=True).start()
        upstream = Upstream("site", bridge.gateway, handler=ForwardedFor)
        Mesh([server], [agent]).init().wait_until_synced()
        server.apply(CONFIG.format(client=bridge.gateway, upstream=upstream.address) + web(f":{WEB}"), "--wait")
        confirm(serves(server.ip), "a machine with IPv6 disabled serves IPv4")
        check_clients(agent, bridge.gateway)
        check_setting(server, agent)
        check_moves(server, agent)
        check_restart_alone(server, agent)


if __name__ == "__main__":
    main()
