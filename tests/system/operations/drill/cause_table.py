"""The faults of the check `causes`, and the cause that each must show."""

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass

import faults
from testbed import Resolver, Testbed

# The words by which a reader would recognise each cause.
CAUSES = {
    "refused": r"connection refused",
    "connect timeout": r"connect(ion)? time(d )?out",
    "no route": r"no route to",
    "reset": r"connection (was )?(reset|closed)",
    "response timeout": r"response time(d )?out|no response within|did not respond in time",
    "status 500": r"\b500\b(?! ?[µm]?s)",
    "status 503": r"status 503",
    "untrusted certificate": r"untrusted|unknown ?issuer|not (from a )?trusted",
    "expired certificate": r"\bexpired\b",
    "overflow": r"circuit breaker open",
    "port in use": r"is in use",
    "full disk": r"(disk|directory) is full|MiB free, and needs",
    "hung disk": r"stall|disk (hangs|is hung)",
    "full store": r"\d+ % of its quota",
    "server down": r"\bn\d\s+(\w+\s+)?down\b",
    "cut off": r"cut.off",
}

CONFIG = """
{kind: Cluster, name: silent, endpoints: ["$silent"], probe: {http: /, every: 1s, timeout: 2s}}
---
{kind: Cluster, name: unrouted, endpoints: ["$unrouted"], probe: {tcp: true, every: 1s, timeout: 2s}}
---
{kind: Cluster, name: unready, endpoints: ["$unready"], probe: {http: /, every: 1s, timeout: 2s}}
---
{kind: Cluster, name: hanging, endpoints: ["$hanging"], probe: {http: /, every: 1s, timeout: 2s}}
---
{kind: Cluster, name: closing, endpoints: ["$closing"], probe: {http: /, every: 1s, timeout: 2s}}
---
{kind: VirtualHost, name: lagging, domains: [lagging.test], routes: [{to: lagging, timeout: 1s}]}
---
{kind: Cluster, name: lagging, endpoints: ["$lagging"]}
"""
BACKENDS = "silent", "unrouted", "unready", "hanging", "closing", "lagging"


@dataclass
class Row:
    title: str
    fault: contextlib.AbstractContextManager[object]
    # An expression that selects the problems, lines and table rows about it.
    subject: str
    cause: str
    command: str
    # Besides the overview and the doctor.
    pages: Sequence[str] = ()
    # An expression for what else every place must show.
    detail: str = ""


def prepare(bed: Testbed) -> list[str]:
    """Adds the config of the rows, and returns the hosts that need traffic."""
    config = CONFIG
    for name in BACKENDS:
        config = config.replace(f"${name}", bed.add_backend(name).address)
    bed.n1.apply(config, "--all-now", "--wait=90s")
    bed.create_recovery_key()
    # A probe whose ICMP error is withheld would time out.
    bed.box.run("sh", "-c", "echo 0 >/proc/sys/net/ipv4/icmp_ratemask")
    return ["unprobed", "search", "payments", "guarded", "reports", "lagging", "web"]


def batches(bed: Testbed) -> dict[str, list[Row]]:
    """The overview lists six problems, so no batch has more."""
    return {**endpoints(bed), **requests(bed), **mesh(bed)}


def endpoints(bed: Testbed) -> dict[str, list[Row]]:
    backends = bed.backends

    def row(title: str, fault: contextlib.AbstractContextManager[object], name: str, cause: str) -> Row:
        return Row(title, fault, rf"\b{name}\b", cause, f"endpoints {name}", ["endpoints"], backends[name].address)

    def misbehaving(title: str, name: str, behaviour: str, cause: str) -> Row:
        return row(title, faults.misbehaving(backends[name], behaviour), name, cause)

    def filtered(title: str, name: str, verdict: str, cause: str) -> Row:
        return row(title, faults.filtering(bed.box, name, f"tcp dport {backends[name].port} {verdict}"), name, cause)

    one_of_two = row("one of two backends dies", faults.killed(backends["replica"]), "replica", "refused")
    one_of_two.subject, one_of_two.command = r"\bpair\b", "endpoints pair"
    untrusted = faults.untrusted(bed, backends["payments"])
    return {
        "connections": [
            row("a backend with a probe dies", faults.killed(backends["probed"]), "probed", "refused"),
            row("a backend without a probe dies", faults.killed(backends["unprobed"]), "unprobed", "refused"),
            one_of_two,
            filtered("a firewall drops packets", "silent", "drop", "connect timeout"),
            filtered("a router has no route", "unrouted", "reject with icmpx type host-unreachable", "no route"),
        ],
        "probes": [
            misbehaving("a probe gets 503", "unready", "unavailable", "status 503"),
            misbehaving("a backend hangs", "hanging", "hung", "response timeout"),
            misbehaving("a backend closes each connection", "closing", "closing", "reset"),
            row("a backend's certificate is self-signed", untrusted, "payments", "untrusted certificate"),
            Row("an instance dies", faults.killed(backends["web"]), r"\bweb\b|:8000", "refused", "services web"),
        ],
    }


def requests(bed: Testbed) -> dict[str, list[Row]]:
    backends = bed.backends

    def row(title: str, fault: contextlib.AbstractContextManager[object], host: str, cause: str) -> Row:
        page = f"errors?search={host}.test"
        return Row(title, fault, rf"\b{host}\b", cause, f"errors --virtual-host {host} --limit 3", [page])

    flaky, slow = faults.misbehaving(backends["search"], "flaky"), faults.misbehaving(backends["lagging"], "slow")
    return {
        "requests": [
            row("a third of the responses are 500", flaky, "search", "status 500"),
            row("an ext_authz server dies", faults.killed(backends["authz"]), "guarded", "refused"),
            row("a slow backend's queue overflows", faults.overloaded(bed, backends["reports"]), "reports", "overflow"),
            row("a backend is slower than its route's timeout", slow, "lagging", "response timeout"),
            row("an instance returns 500", faults.misbehaving(backends["web"], "flaky"), "web", "status 500"),
        ],
    }


def mesh(bed: Testbed) -> dict[str, list[Row]]:
    def row(title: str, fault: contextlib.AbstractContextManager[object], subject: str, cause: str) -> Row:
        return Row(title, fault, subject, cause, "status")

    n2, n3 = bed.n2, bed.n3
    expired = Row("a certificate expires", faults.expired_secret(bed), "portal-tls", "expired certificate", "events")
    expired.pages = ["certificates"]
    return {
        "names": [
            Row("the DNS server dies", faults.killed(bed.resolver), Resolver.NAME, "refused", "status", detail=":53"),
            expired,
        ],
        "port": [row("a Listener's port is taken", faults.port_taken(bed.n1, "late"), r"\blate\b", "port in use")],
        "full store": [row("keys fill the quota", faults.filled_store(bed, 100), "", "full store")],
        "full disk": [row("a voter's disk is full", faults.filled(n2.data_dir), r"\bn2\b", "full disk")],
        "hung disk": [row("a voter's disk hangs", faults.hung_disk(bed), r"\bn3\b", "hung disk")],
        "crash": [row("a server crashes", faults.crashed(n3), r"\bn3\b", "server down")],
        "two crashes": [row("two servers crash", faults.crashed(n2, n3), r"\bn[23]\b", "server down")],
        "partition": [row("a switch separates the servers", faults.separated(bed), r"\bn\d\b", "cut off")],
    }
