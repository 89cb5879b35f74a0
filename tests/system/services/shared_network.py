#!/usr/bin/env python3
# tier: long
# area: services
# summary: What `skein run` without --isolate fixes, and what it warns about
# needs: root ip unshare setpriv nft curl
"""Runs applications that do not suit the machine's shared network.

Each either works, or gets a warning from both `skein run` and `skein doctor`.
"""

import itertools
import os
import re
import socket

from harness.checks import check, check_equal, confirm, eventually, passed, skip_part, until
from harness.hosts import Process
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Upstream

IP = "10.88.0.1"
SERVICES = """
{ kind: Service, name: web, user: 4001 }
---
{ kind: Service, name: api, ports: [9080], instance_wait: 0s }
---
{ kind: Service, name: logs, protocol: tcp, ports: [2003] }
---
{ kind: Service, name: batch }
"""
ONLY_WEB = "{ kind: Authorization, name: logs, service: logs, allow: [{ from: [web] }] }"
RELAY = """
{{ kind: Listener, name: relay, bind: "127.0.0.1:2010", protocol: tcp, to: relay }}
---
{{ kind: Cluster, name: relay, endpoints: ["{logs}:2003"] }}
"""
GET = ("curl", "--disable", "--silent", "--max-time", "20", "http://api.skein/")
AS_USER = ("setpriv", "--reuid=4001", "--regid=4001", "--clear-groups")
WITHOUT_PTRACE = ("setpriv", "--bounding-set=-sys_ptrace")
# Prints each line that it receives. A process that changes its user cannot be inspected, unless it permits that.
SINK = """
import ctypes, os, socketserver, sys
class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            os.write(1, line)
class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address, request_queue_size = True, 1024
if sys.argv[3:]:
    os.setgid(4001)
    os.setuid(4001)
    PR_SET_DUMPABLE = 4
    ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, ctypes.c_long(sys.argv[3] == "dumpable"))
Server((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
"""
SEND = "for _ in {1..100}; do echo $0 >/dev/tcp/$1; done"
PUBLISH = """
table ip publish {
    chain output { type nat hook output priority -100; tcp dport 18000 dnat to 127.0.0.1:8000; }
}
"""


def sink(service: str, ip: str, port: int, *user: str) -> tuple[object, ...]:
    return ("skein", "run", service, "--port", port, "--drain-timeout=1h", "--", "python3", "-c", SINK, ip, port, *user)


def doctor(box: Sandbox) -> str:
    output = box.attempt("skein", "doctor").stdout
    check("quorum" in output, output)
    return output


def expect_warning(box: Sandbox, run: Process, text: str) -> None:
    run.wait_for(text)
    eventually(f"`run` and `doctor` report {text!r}", lambda: text in doctor(box))


def check_wildcard(box: Sandbox) -> None:
    run = box.start("wildcard", *sink("api", "0.0.0.0", 9080))
    expect_warning(box, run, "api listens on 0.0.0.0:9080")
    expect_warning(box, run, "no address for api.")
    eventually("the real address is listed", lambda: "0.0.0.0:9080" in box.skein("services", "api"))
    eventually("it is an event", lambda: "0.0.0.0:9080" in box.skein("events"))
    run.stop()
    eventually("the warning ends with the instance", lambda: "0.0.0.0:9080" not in doctor(box))

    until("the node holds the port", lambda: socket.gethostbyname("api.skein"))
    expect_warning(box, box.start("blocked", *sink("api", "0.0.0.0", 9080)), "cannot listen on port 9080")


def check_closing_senders(box: Sandbox, logs: Process) -> None:
    """The node, `logs` and an idle `web` run as root."""
    batches = itertools.count()

    def send(*launcher: str, to: str = "logs.skein/2003") -> tuple[str, str]:
        """Sends a new line 100 times. Returns it, and the sender's warnings."""
        line = f"batch-{next(batches)}."
        done = box.attempt(*launcher, "bash", "-c", SEND, line, to)
        check_equal(f"the sender's exit code ({done.stderr})", done.returncode, 0)
        return line, done.stderr

    def arrives(*user: str) -> bool:
        line, warnings = send(*user, "skein", "run", "web", "--")
        if "was dropped" in warnings:
            return False
        until("no loss is silent", lambda: logs.output().count(line) == 100 or "was dropped" in doctor(box))
        return logs.output().count(line) == 100

    # A node that stalls for 40 ms loses a line, and reports that.
    attempts = range(30)
    confirm(any(arrives() for _ in attempts), "a service of the node's user can send and close beside another")
    confirm(any(arrives(*AS_USER) for _ in attempts), "a user's only service can send and close")
    box.skein("apply", "--wait", "-f", box.write("policy.yaml", ONLY_WEB))
    confirm(any(arrives() for _ in attempts), "it can under a policy that allows it")

    box.skein("apply", "--wait", "-f", box.write("relay.yaml", RELAY.format(logs=socket.gethostbyname("logs.skein"))))
    relayed, _ = send(to="127.0.0.1/2010")
    foreign, _ = send("setpriv", "--reuid=4002", "--regid=4002", "--clear-groups")
    denied, warnings = send("skein", "run", "batch", "--")
    confirm("was dropped" in warnings, "a sender that cannot be identified is warned")
    confirm("was dropped" in doctor(box), "`doctor` reports the loss")
    confirm(any(arrives(*AS_USER) for _ in attempts), "later lines arrive")
    for line, sender in (relayed, "an edge client"), (foreign, "another user"), (denied, "a denied service"):
        confirm(line not in logs.output(), f"{sender} does not pass for `web`")


def check_tcp(box: Sandbox) -> None:
    logs = box.start("logs", *sink("logs", "127.0.0.1", 2004))
    logs.wait_for("registered")
    idle = "exec 3>/dev/tcp/logs.skein/2003; echo idle >&3; exec sleep infinity"
    until("the instance is listed", lambda: ":2004" in box.skein("services", "logs"))
    client = box.start("idle", "skein", "run", "web", "--", "bash", "-c", idle)
    logs.wait_for("idle")
    confirm("warning: logs " not in logs.log(), "a loopback listener gets no warning")
    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= (6, 17):
        check_closing_senders(box, logs)
    else:
        skip_part("senders that close at once: this kernel forgets the user of a closed socket")

    logs.stop()
    passed("an idle connection does not delay the stop of the only instance")
    client.stop()


def check_published_port(box: Sandbox) -> None:
    application = Upstream("published", "127.0.0.1", 8000)
    box.run("nft", "--file", "-", stdin=PUBLISH)
    for port, warning in (8000, "if it is a forwarder"), (18000, "nothing listens on port 18000"):
        run = box.start("any", "skein", "run", "api", "--port", port, "--any-process", "--", "sleep", "infinity")
        expect_warning(box, run, warning)
        run.stop()

    run = box.start("address", "skein", "run", "api", f"--address={IP}:18000", "--", "sleep", "infinity")
    eventually("--address serves a NAT port", lambda: "published" in box.skein("run", "web", "--", *GET))
    response = box.run(*WITHOUT_PTRACE, "skein", "run", "web", "--", *AS_USER, *GET)
    confirm("published" in response, "a caller that switches user is identified without CAP_SYS_PTRACE")
    application.close()
    eventually("its probe finds the application dead", lambda: "unhealthy" in box.skein("services", "api").lower())
    run.stop()


def check_switched_user(box: Sandbox) -> None:
    run = box.start("switched", *WITHOUT_PTRACE, *sink("logs", "127.0.0.1", 2005, "dumpable"))
    run.wait_for("registered")
    passed("a server that switches user is registered without CAP_SYS_PTRACE")
    hidden = box.start("hidden", *WITHOUT_PTRACE, *sink("logs", "127.0.0.1", 2006, "hidden"))
    expect_warning(box, hidden, "CAP_SYS_PTRACE")


def check_resolver(box: Sandbox) -> None:
    warning = "resolver fails"
    confirm(warning not in box.skein("events"), "a resolver that works has had no warning")
    # Only the first three servers are asked.
    box.write("resolv.conf", "nameserver 127.0.0.9\n" * 3 + "nameserver 127.77.0.1\n")
    eventually("`doctor` reports a resolver that skips the node", lambda: warning in doctor(box))
    box.write("resolv.conf", "nameserver 127.0.0.9\n")
    eventually("it is quiet if the resolver is not meant to ask it", lambda: warning not in doctor(box))


def main() -> None:
    with sandbox(isolated=True) as box:
        box.ip(f"address add {IP}/32 dev lo")
        box.resolve_services()
        node = Node(box).start("init", "--advertise", IP)
        eventually("the services are applied", lambda: node.apply(SERVICES, "--wait"))
        for part in check_wildcard, check_tcp, check_published_port, check_switched_user, check_resolver:
            part(box)


if __name__ == "__main__":
    main()
