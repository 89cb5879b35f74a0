#!/usr/bin/env python3
# tier: long
# area: tls
# summary: OpenSSL, GnuTLS and aioquic resume TLS sessions across servers and an agent, through rotations and a removal
# needs: root ip unshare openssl faketime gnutls-cli=apt:gnutls-bin python:aioquic=pip:aioquic==1.*
# takes: 1m
"""Checks the shared session ticket keys. Time passes by restarting the servers with a later clock."""

import asyncio
import itertools
import re
import ssl
from pathlib import Path

from aioquic.asyncio import connect
from aioquic.quic.configuration import QuicConfiguration
from harness.certificates import make_certificate
from harness.checks import check, check_equal, confirm, eventually, passed, until
from harness.meshes import Mesh, loopback_nodes
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox

OWN, TWIN, MANAGED, MUTUAL, BALANCER = 8443, 8444, 8445, 8446, 8447
GET = "GET / HTTP/1.1\r\nhost: a.test\r\nconnection: close\r\n\r\n"
CONFIG = """
{{ kind: Listener, name: own, bind: ":8443", protocol: http, http3: true, tls: {{ certificates: [site] }} }}
---
{{ kind: Listener, name: twin, bind: ":8444", protocol: http, tls: {{ certificates: [site] }} }}
---
{{ kind: Listener, name: managed, bind: ":8445", protocol: http, http3: true, tls: internal }}
---
kind: Listener
name: mutual
bind: ":8446"
protocol: http
tls: {{ certificates: [site], client_certificate: {{ trusted_ca: {ca}, mode: optional }} }}
---
{{ kind: VirtualHost, name: site, domains: [a.test, b.test], routes: [{{ respond: {{ status: 200 }} }}] }}
---
{{ kind: Listener, name: balancer, bind: ":8447", protocol: tcp, to: nodes }}
---
{{ kind: Cluster, name: nodes, endpoints: {nodes}, balance: round_robin }}
---
{{ kind: Secret, name: site, certificate_chain: "{chain}", private_key: "{key}" }}
"""


class Session:
    """A session of `openssl s_client`."""

    numbers = itertools.count()

    def __init__(self, node: Node, port: int = OWN, version: str = "-tls1_3") -> None:
        self.port, self.version, self.file = port, version, f"session-{next(self.numbers)}"
        self.output = self.connect(node, port, "a.test", "-sess_out")

    def connect(self, node: Node, port: int, name: str, use: str) -> str:
        command = f"openssl s_client -ign_eof {self.version} -connect {node.ip}:{port} -servername {name}"
        output = node.host.run(*command.split(), use, self.file, stdin=GET)
        check("HTTP/1.1 200" in output, output)
        return output

    def resumes(self, node: Node, port: int = 0, name: str = "a.test") -> bool:
        return "\nReused, " in self.connect(node, port or self.port, name, "-sess_in")

    def key_id(self) -> list[str]:
        """The first 16 bytes of the ticket."""
        return re.findall(r"0000 - (.{47})", self.output)[:1]


def wait_until_shared(nodes: list[Node], port: int = OWN) -> None:
    pairs = list(zip(nodes, nodes[1:] + nodes[:1], strict=True))
    until("each node resumes another's session", lambda: all(Session(a, port).resumes(b) for a, b in pairs))


def check_clients(box: Sandbox, mesh: Mesh) -> None:
    server, agent = mesh.server(), mesh.agents[0]
    for port, version in itertools.product((OWN, MANAGED), ("-tls1_2", "-tls1_3")):
        wait_until_shared(mesh.nodes, port)
        session = Session(agent, port, version)
        confirm(all(map(session.resumes, mesh.nodes)), f"OpenSSL {version} resumes on every node's port {port}")
        check(not session.resumes(server, name="b.test"), "a ticket resumed under another name")
        check(not any(session.resumes(server, it) for it in (TWIN, MUTUAL)), "a ticket resumed on another listener")
        check_equal("tickets with client certificates", Session(server, MUTUAL, version).key_id(), [])
    for version in ("1.2", "1.3"):
        # The balancer sends the second connection to another node.
        command = f"gnutls-cli --resume --waitresumption --insecure --sni-hostname=a.test {server.ip}:{BALANCER}"
        output = box.run(*command.split(), f"--priority=NORMAL:-VERS-ALL:+VERS-TLS{version}", stdin=GET)
        confirm("This is a resumed session" in output, f"GnuTLS resumes TLS {version} on another node")


async def check_quic(mesh: Mesh, port: int) -> None:
    config = QuicConfiguration(alpn_protocols=["h3"], server_name="a.test", verify_mode=ssl.CERT_NONE)
    for node in mesh.nodes:
        tickets: asyncio.Queue = asyncio.Queue()
        async with connect(node.ip, port, configuration=config, session_ticket_handler=tickets.put_nowait) as client:
            check_equal(f"resumed on {node.name}", client._quic.tls.session_resumed, bool(config.session_ticket))
            config.session_ticket = await asyncio.wait_for(tickets.get(), 60)
    passed(f"aioquic resumes on the other nodes' port {port}")


def check_failures(mesh: Mesh) -> None:
    leader, agent = mesh.leader(), mesh.agents[0]
    session = Session(leader)
    leader.kill()
    mesh.leader()
    agent.restart()
    leader.start().wait_until_ready()
    eventually("a ticket outlasts a leader kill and restarts", lambda: all(map(session.resumes, mesh.nodes)))
    mesh.server().skein("member", "remove", mesh.agents.pop().name)
    eventually("a removal ends all tickets", lambda: not any(map(session.resumes, mesh.servers)))
    wait_until_shared(mesh.servers)
    check(not agent.is_running() or not Session(leader).resumes(agent), "the removed agent has the new key")
    agent.kill()


def check_schedule(box: Sandbox, mesh: Mesh) -> None:
    # libfaketime names its shared memory after process ids, which other PID namespaces use too.
    box.run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    library = box.run("faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD").strip()

    def restart(nodes: list[Node], hours: int) -> None:
        for node in mesh.running():
            node.stop()
        for node in nodes:
            node.environment = {"LD_PRELOAD": library, "FAKETIME": f"+{hours}h", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
            node.start()

    first, second, _ = mesh.servers
    old = Session(first)
    restart([first], 7)
    eventually("a server without a quorum accepts an old ticket", lambda: old.resumes(first))
    local = Session(first)
    confirm(local.key_id() != old.key_id() and local.resumes(first), "it replaces an over-age key with its own")
    restart(mesh.servers, 5)
    wait_until_shared(mesh.servers)
    eventually("the key rotates", lambda: Session(first).key_id() != old.key_id(), seconds=180)
    new = Session(first)
    confirm(old.resumes(second) and new.resumes(second), "both keys decrypt")
    restart(mesh.servers, 13)
    until("the newer ticket resumes", lambda: new.resumes(second))
    confirm(not old.resumes(second), "the older key has expired")


def escaped(file: Path) -> str:
    return file.read_text().replace("\n", "\\n")


def main() -> None:
    with sandbox(isolated=True) as box:
        *servers, agent = loopback_nodes(box, 4)
        mesh = Mesh(servers, [agent]).init()
        ca, _ = make_certificate(box, "ca")
        chain, key = map(escaped, make_certificate(box, "site", "DNS:a.test,DNS:b.test", ca="ca"))
        nodes = [f"{node.ip}:{OWN}" for node in mesh.nodes]
        mesh.server().apply(CONFIG.format(ca=ca, chain=chain, key=key, nodes=nodes))
        revision = mesh.leader().json("status")["config_revision"]
        check_clients(box, mesh)
        for port in (OWN, MANAGED):
            asyncio.run(check_quic(mesh, port))
        check_failures(mesh)
        check_equal("the config revision", mesh.leader().json("status")["config_revision"], revision)
        passed("new keys are no config version")
        check_schedule(box, mesh)


if __name__ == "__main__":
    main()
