#!/usr/bin/env python3
# tier: ci
# area: services
# summary: The services' addresses beside other servers on port 80
# needs: root ip unshare curl dig
"""Checks that the services' loopback addresses share port 80 with an edge listener on 0.0.0.0.

Either may come first. They share it with no other process.
"""

from harness.checks import check, check_equal, eventually
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Upstream

IP = "10.88.0.1"
GET = "curl --disable --silent --max-time 10"
CALL = f"skein run web -- {GET}"
CALL_BY_ADDRESS = f"{CALL} --noproxy '*' http://$(dig +short @127.77.0.1 api.skein)/"
SERVICES = """
{ kind: Service, name: web }
---
{ kind: Service, name: api }
---
{ kind: VirtualHost, name: api, domains: [api.skein], routes: [{ respond: { status: 200, body: from-api } }] }
"""
EDGE = """
{ kind: Listener, name: edge, bind: "0.0.0.0:80", protocol: http }
---
{ kind: VirtualHost, name: all, domains: ["*"], routes: [{ respond: { status: 200, body: from-edge } }] }
"""


def expect(box: Sandbox, goal: str, text: str, command: str) -> None:
    """Waits until the shell command prints the text."""

    def prints_text() -> bool:
        output = box.attempt("sh", "-c", f"{command} 2>&1").stdout
        check(text in output, output)
        return True

    eventually(goal, prints_text)


def expect_both(box: Sandbox, when: str) -> None:
    expect(box, f"the edge responds {when}", "from-edge", f"{GET} http://{IP}/")
    expect(box, f"the service responds {when}", "from-api", CALL_BY_ADDRESS)


def main() -> None:
    with sandbox(isolated=True) as box:
        box.ip(f"address add {IP}/32 dev lo")
        other = Upstream("from-other", "0.0.0.0", 80)
        expect(box, "another server has port 80", "from-other", f"{GET} http://{IP}/")
        node = Node(box).start("init", "--advertise", IP)
        eventually("the services are applied", lambda: node.apply(SERVICES, "--wait"))
        expect(box, "the proxy port works without port 80", "from-api", f"{CALL} http://api.skein/")
        expect(box, "a command reaches its machine's address directly", "from-other", f"{CALL} http://{IP}/")
        expect(box, "the proxy refuses that address", "no_proxy", f"{CALL} --noproxy localhost http://{IP}/")
        expect(box, "a blocked address is not in DNS", "ANSWER: 0,", "dig @127.77.0.1 api.skein")
        expect(box, "doctor reports the conflict", ":80 is in use", "skein doctor")
        other.close()
        expect(box, "the address is bound by a query once it is free", "from-api", CALL_BY_ADDRESS)

        node.apply(EDGE, "--wait")
        expect_both(box, "when the edge comes second")

        check_equal("the node's exit code", node.stop(), 0)
        node.start()
        expect_both(box, "when the edge comes first, after a restart")


if __name__ == "__main__":
    main()
