"""The incidents, in batches that do not disturb each other."""

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field

import faults
from harness.nodes import Node
from testbed import Resolver, Testbed

# Enough for a server's next files, but with less than a tenth of its disk to spare.
LOW_DISK_BYTES = 140 << 20


@dataclass
class Incident:
    """A fault, and the problem that it must cause. Without a fault, it follows from another incident of its batch."""

    title: str
    code: str
    subject: str
    fault: contextlib.AbstractContextManager[object] = field(default_factory=contextlib.nullcontext)
    # The codes and subjects of further things that the fault really breaks, and that may therefore alert.
    side_effects: Sequence[tuple[str, str]] = ()
    # The message of the config change that the problem must name.
    change: str = ""
    # An agent that must export the problem itself.
    agent: Node | None = None


@dataclass
class Batch:
    """Faults begin in the order of their incidents, and are repaired in the reverse order."""

    title: str
    incidents: list[Incident]
    # The servers whose overview and metric must show every problem.
    servers: list[Node]


def applications(bed: Testbed) -> Batch:
    """Needs a new mesh. None of these is an error of the mesh."""
    backends, message = bed.backends, "Move to the new port"

    def dead(title: str, name: str, subject: str = "") -> Incident:
        return Incident(title, "no-healthy-endpoint", subject or f"Cluster/{name}", faults.killed(backends[name]))

    def flaky(title: str, name: str) -> Incident:
        return Incident(title, "requests-failing", f"VirtualHost/{name}", faults.misbehaving(backends[name], "flaky"))

    incidents = [
        dead("an HTTP/1.1 backend with a probe dies", "probed"),
        dead("an HTTP/1.1 backend without a probe dies", "unprobed"),
        dead("a team's idle backend dies", "billing", "Cluster/team/billing"),
        dead("a gRPC backend dies", "cart"),
        dead("a TCP backend dies", "postgres"),
        dead("a UDP backend dies", "syslog"),
        flaky("a third of the HTTP responses are 500", "search"),
        flaky("a third of the gRPC calls fail", "orders"),
        Incident("one of two backends dies", "endpoints-down", "Cluster/pair", faults.killed(backends["replica"])),
        Incident(
            "HTTP/2 requests reach a TLS backend with an untrusted certificate",
            "no-healthy-endpoint",
            "Cluster/payments",
            faults.untrusted(bed, backends["payments"]),
        ),
        Incident(
            "an ext_authz server dies", "filters-failing", "VirtualHost/guarded", faults.killed(backends["authz"])
        ),
        Incident(
            "a slow backend trips its circuit breaker",
            "cluster-overflow",
            "Cluster/reports",
            faults.overloaded(bed, backends["reports"]),
        ),
        Incident(
            "a config change names a closed port",
            "no-healthy-endpoint",
            "Cluster/moved",
            faults.misdirected(bed, "moved", message),
            change=message,
        ),
        Incident("snapshots have no recovery key", "backup-unrestorable", "n3", faults.no_recovery_key(bed)),
    ]
    return Batch("applications", incidents, bed.mesh.servers)


def taken_port(bed: Testbed) -> Batch:
    """Lasts while the later batches run."""
    fault = faults.port_taken(bed.n1, "late")
    incident = Incident("a Listener's port is taken", "config-rejected", "Listener/late", fault)
    return Batch("a taken port", [incident], bed.mesh.servers)


def dead_service(bed: Testbed) -> Batch:
    """Apart from the other applications, because the doctor must fail for it alone."""
    fault = faults.killed(bed.backends["web"])
    incident = Incident("a Service's only instance dies", "no-healthy-endpoint", "Service/web", fault)
    return Batch("a dead Service", [incident], bed.mesh.servers)


def machines(bed: Testbed) -> Batch:
    """Every node keeps running."""
    home, n2, a1 = bed.box.home, bed.n2, bed.a1
    # The Secret is the only other change before the roll-out.
    staged_version = bed.n1.json("config", "history")["versions"][0]["version"] + 2
    incidents = [
        Incident("a firewall drops service calls", "port-blocked", "a1", faults.dropping(a1, service_calls(bed.n3))),
        Incident("the DNS server dies", "dns-failing", Resolver.NAME, faults.killed(bed.resolver)),
        Incident("a Secret's certificate expires", "certificate-expired", "portal-tls", faults.expired_secret(bed)),
        Incident(
            "a certificate file has two days left",
            "certificate-expiring",
            str(home / "site.pem"),
            faults.expiring_file(bed, "site"),
        ),
        Incident(
            "a certificate file is overwritten",
            "certificate-unusable",
            "Listener/partners",
            faults.replaced(home / "partners.pem", "not a certificate\n"),
        ),
        Incident("a server's disk is nearly full", "disk-low", "n2", faults.filled(n2.data_dir, LOW_DISK_BYTES)),
        Incident("an agent's disk is full", "disk-full", "a1", faults.filled(a1.data_dir), agent=a1),
        Incident("the access log's disk is full", "log-failing", "n1", faults.filled(bed.logs)),
        Incident(
            "the snapshots' disk turns read-only",
            "backup-failing",
            "n3",
            faults.read_only(bed, bed.snapshots),
            side_effects=[("disk-full", "n3")],
        ),
        Incident(
            "the trace collector dies",
            "spans-dropped",
            "n1",
            faults.killed(bed.backends["collector"]),
            side_effects=[("spans-dropped", "a1")],
        ),
        Incident("a server's clock jumps by 10 s", "clock-offset", "n2", faults.replaced(bed.clock, "+10\n")),
        Incident("an agent runs short of descriptors", "descriptors-low", "a1", faults.few_descriptors(a1), agent=a1),
        Incident("keys take 85 % of the quota", "quota-low", "store", faults.filled_store(bed, 85)),
        Incident("a roll-out is paused", "rollout-paused", f"version {staged_version}", faults.paused_rollout(bed)),
    ]
    return Batch("machines", incidents, bed.mesh.servers)


def service_calls(caller: Node) -> str:
    return f"ip saddr {caller.ip} tcp dport 7948"


def full_store(bed: Testbed) -> Batch:
    incidents = [
        Incident(
            "an agent crashes",
            "node-down",
            "a1",
            faults.crashed(bed.a1),
            side_effects=[("no-healthy-endpoint", "Service/web")],
        ),
        Incident("keys fill the quota", "store-full", "store", faults.filled_store(bed, 100)),
    ]
    return Batch("a full store and a lost agent", incidents, bed.mesh.servers)


def little_memory(bed: Testbed) -> Batch:
    incidents = [
        Incident(
            "a server keeps crashing",
            "node-crashing",
            "n2",
            faults.crash_loop(bed.n2),
            # It does not count as a voter in the first minute after each start.
            side_effects=[("quorum-at-risk", "store")],
        ),
        Incident("an agent keeps crashing", "node-crashing", "a1", faults.crash_loop(bed.a1), agent=bed.a1),
        # Last, because it is unknown while its node restarts.
        Incident("the store outgrows the memory", "quota-exceeds-memory", "n2", faults.outgrown_memory(bed, bed.n2)),
    ]
    return Batch("too little memory", incidents, bed.mesh.servers)


def hung_voter(bed: Testbed) -> Batch:
    """A leader is the harder case: once it has handed over, it cannot follow, and so sees no quorum."""
    bed.n1.skein("member", "move-leader", "n3")
    incidents = [
        Incident("a voter's disk hangs", "voter-unhealthy", "n3", faults.hung_disk(bed)),
        Incident("two healthy voters remain", "quorum-at-risk", "store"),
    ]
    return Batch("a hung voter", incidents, [bed.n1, bed.n2])


def lost_server(bed: Testbed) -> Batch:
    incidents = [
        Incident("a server crashes", "node-down", "n3", faults.crashed(bed.n3)),
        Incident("two live voters remain", "quorum-at-risk", "store"),
    ]
    return Batch("a lost server", incidents, [bed.n1, bed.n2])


def lost_quorum(bed: Testbed) -> Batch:
    down = [("node-down", "n2"), ("node-down", "n3")]
    incident = Incident("two servers crash", "no-quorum", "store", faults.crashed(bed.n2, bed.n3), side_effects=down)
    return Batch("a lost quorum", [incident], [bed.n1])
