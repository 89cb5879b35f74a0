"""What a seed draws: the upstream, the protocols, the balancer, the traffic and the fault."""

from dataclasses import dataclass, fields, replace
from random import Random
from typing import Literal

Upstream = Literal["address", "cluster", "registered", "service"]
Outage = Literal["off", "partition", "cut", "loss", "hang", "stall", "slow", "standby", "probers"]
Fault = Outage | Literal["freeze", "keepalive", "restart", "move", "deploy", "remove"]
Release = Literal["good", "broken", "hangs", "missing", "repair"]
Route = Literal["default", "timeout", "retry", "patient", "no-retry"]

# Consecutive seeds take these in turn, so that any twenty have every fault. Each has its number of endpoints.
ROTATION: tuple[tuple[Fault, int], ...] = (
    *(("off", 3), ("partition", 3), ("off", 3), ("cut", 3), ("hang", 3), ("off", 3), ("stall", 3), ("off", 1)),
    *(("partition", 3), ("off", 3), ("slow", 3), ("partition", 1), ("off", 3), ("loss", 3), ("standby", 2)),
    *(("partition", 3), ("off", 2), ("cut", 3), ("probers", 1), ("hang", 2)),
)
SECONDS: dict[Fault, tuple[int, ...]] = {
    "off": (12, 20, 28, 40),
    "partition": (20, 40, 40),
    "cut": (5,),
    "loss": (30,),
    "hang": (90,),
    "stall": (40,),
    "slow": (120,),
    "standby": (25,),
    "probers": (25,),
}
UPSTREAMS: tuple[Upstream, ...] = ("cluster", "cluster", "registered", "service")
BALANCERS = ("round_robin", "random", "least_request", "peak_ewma", "ring_hash", "maglev", "ip_hash")


@dataclass(frozen=True)
class Scenario:
    """One trial. The fault affects the first `victims` of the `endpoints` machines.

    off        the machine loses power, and boots after `seconds`
    partition  the node that the clients use loses contact with the machine; a `cut` is a short one
    loss       one in twenty packets between the two is dropped
    hang       the application stops, and its clients give up after `give_up` seconds
    stall      the application stops with a full accept queue and then continues, and its clients wait
    slow       every application delays some responses, and leaves uploads unread
    standby    a partition from the only healthy endpoint, beside one that fails its probe
    probers    a partition of two of the three probers from the only endpoint, while the clients use another node
    freeze     all processes of the machine stop and later continue, while its kernel still acknowledges
    keepalive  no endpoint acknowledges keepalive probes, and some responses take `seconds`
    restart    the application is killed, and starts again after `seconds`
    move       the same, but it returns at a new address, behind a name with a long TTL
    deploy     `skein restart` takes the instances of a Service to a new `release`
    remove     `skein member remove` retires the node that the clients use, which keeps running
    """

    fault: Fault
    seconds: int
    endpoints: int = 3
    victims: int = 1
    # `outbound` drops only the node's packets, `inbound` only the machine's, and `port` only those of the upstream.
    drops: Literal["all", "outbound", "inbound", "port"] = "all"
    upstream: Upstream = "cluster"
    probe: bool = False
    fail_closed: bool = False
    outlier: bool = False
    balance: str = "least_request"
    nodes: int = 1
    workers: int = 1
    downstream: Literal["h1", "h2", "tcp"] = "h1"
    server: Literal["python", "nginx", "nginx-h2"] = "python"
    # A `surge` at the fault needs new connections, whereas `steady` traffic leaves a large pool idle.
    # With `sparse` traffic, a deploy's `min_healthy_time` can pass between two requests.
    traffic: Literal["steady", "surge", "sparse", "idle"] = "steady"
    give_up: int = 20
    # A machine that boots refuses connections for this long, until its application starts.
    boot_seconds: int = 0
    # A Service's `outage_timeout`, in seconds.
    outage_timeout: int | None = None
    proxy: Literal["skein", "haproxy"] = "skein"
    # The route's timeout and retries; see configs.py.
    route: Route = "default"
    # Whether the Cluster has a `panic_threshold` of 50.
    panics: bool = False
    # What becomes of the address that an application has left.
    old_address: Literal["refuses", "silent"] = "refuses"
    # All pass their probe. `broken` responds 500, `missing` 404, and a `repair` replaces a release that responds 500.
    # One that `hangs` accepts requests and never responds.
    release: Release = "good"
    # A `frozen` node is an agent that continues only after its removal.
    removed: Literal["agent", "server", "frozen"] = "agent"
    # Whether the removed agent finally runs `skein join --rejoin`.
    rejoins: bool = False

    @property
    def methods(self) -> tuple[str, ...]:
        """After a reset, a PUT or DELETE is retried like a GET. They differ only while an attempt may still arrive."""
        if self.fault in ("freeze", "keepalive"):
            return "GET", "HEAD", "POST", "PUT", "DELETE"
        return ("GET", "POST") if self.fault in SECONDS else ("GET", "HEAD", "POST", "POST")

    @property
    def has_bad_release(self) -> bool:
        return self.release in ("broken", "hangs")

    @property
    def has_streams(self) -> bool:
        """A `timeout` would end them, and each instance with a stream delays a deploy by its `--drain-timeout`."""
        if self.fault == "deploy":
            return self.endpoints == 1 and self.release == "good"
        return self.route != "timeout" and self.fault not in ("keepalive", "remove")

    @property
    def backlog(self) -> int:
        """A full accept queue would reveal a hang."""
        return 64 if self.fault == "stall" else 1024

    @property
    def outlasts_outage(self) -> bool:
        """Whether established connections wait for the machine, instead of ending so that clients go elsewhere."""
        return self.endpoints == 1 or (self.upstream == "service" and not self.outage_timeout)

    def __str__(self) -> str:
        changed = [it.name for it in fields(self)[2:] if getattr(self, it.name) != it.default]
        settings = [name if getattr(self, name) is True else f"{name}={getattr(self, name)}" for name in changed]
        return " ".join([f"{self.fault} {self.seconds}s", *settings])


# Like ROTATION, for what a small site meets every week. `draw_routine` varies the other fields.
ROUTINE = (
    Scenario("off", 12, 3, route="timeout", traffic="surge", boot_seconds=3),
    Scenario("freeze", 20, 3),
    Scenario("keepalive", 8, 2),
    Scenario("move", 2, 1, upstream="address"),
    Scenario("restart", 2, 1, upstream="address", route="patient", traffic="surge"),
    Scenario("remove", 10, 1, upstream="service", nodes=3, removed="server"),
    Scenario("deploy", 0, 2, release="broken"),
    Scenario("deploy", 0, 2),
    Scenario("deploy", 0, 1),
    Scenario("off", 12, 2, route="retry", boot_seconds=3),
    Scenario("freeze", 20, 2, traffic="surge"),
    Scenario("move", 2, 2, old_address="silent"),
    Scenario("remove", 10, 2, upstream="service", nodes=2),
    Scenario("deploy", 0, 3, release="missing"),
    Scenario("restart", 2, 2, balance="peak_ewma"),
    Scenario("deploy", 0, 2, release="repair"),
    Scenario("freeze", 20, 2, route="no-retry"),
    Scenario("remove", 10, 1, nodes=2, removed="frozen"),
    Scenario("deploy", 0, 1, release="broken"),
    Scenario("move", 2, 1, old_address="silent"),
    Scenario("off", 12, 2, route="timeout", boot_seconds=3),
    Scenario("keepalive", 14, 3),
    Scenario("restart", 2, 2, victims=2, route="patient", traffic="surge"),
    Scenario("deploy", 0, 2, traffic="idle"),
    Scenario("freeze", 20, 1),
    Scenario("deploy", 0, 2, release="hangs"),
    Scenario("deploy", 0, 1, release="broken", traffic="sparse"),
    Scenario("remove", 10, 2, upstream="service", nodes=2, rejoins=True),
    Scenario("deploy", 0, 1, release="hangs"),
    Scenario("deploy", 0, 1, traffic="sparse"),
)


def draw(seed: int) -> Scenario:
    """Seeds 1 to 100 are outages and 101 to 200 are routine events, and so on in turn."""
    return draw_routine(seed) if (seed - 1) // 100 % 2 else draw_outage(seed)


def draw_routine(seed: int) -> Scenario:
    random = Random(seed)
    it = ROUTINE[(seed - 1) % len(ROUTINE)]
    it = replace(it, workers=random.choice((1, 2)), downstream=random.choice(("h1", "h2")))
    if it.fault == "deploy":
        return replace(it, upstream="service", balance=random.choice(("least_request", "round_robin", "random")))
    if it.upstream == "address":
        return replace(it, server=random.choice(("python", "nginx")))
    return replace(
        it,
        # Only a probe tells a frozen machine from a slow response.
        probe=it.fault == "freeze" or random.random() < 0.5,
        balance=random.choice(BALANCERS) if it.balance == "least_request" else it.balance,
        nodes=random.choice((1, 1, 4)) if it.fault == "freeze" else it.nodes,
        server=random.choice(("python", "python", "nginx", "nginx-h2")),
    )


def draw_outage(seed: int) -> Scenario:
    random = Random(seed)
    fault, endpoints = ROTATION[(seed - 1) % len(ROTATION)]
    it = Scenario(
        fault,
        random.choice(SECONDS[fault]),
        endpoints,
        victims=random.choice((1, 1, 2)) if (fault, endpoints) == ("off", 3) else 1,
        drops=random.choice(("all", "outbound", "inbound", "port")) if fault in ("partition", "cut") else "all",
        upstream=random.choice(("address", "address" if endpoints == 1 else "cluster", *UPSTREAMS)),
        probe=random.random() < 0.6,
        outlier=random.random() < (0.7 if fault == "hang" else 0.15),
        balance=random.choice(BALANCERS),
        nodes=4 if random.random() < (0.6 if fault == "partition" else 0.1) else 1,
        workers=random.choice((1, 2)),
        downstream=random.choice(("h1", "h2") if fault == "hang" else ("h1", "h1", "h2", "h2", "tcp")),
        server=random.choice(("python", "python", "nginx", "nginx-h2", "nginx-h2")),
        traffic=random.choice(("steady", "steady", "steady", "surge", "surge", "idle")),
    )
    if fault == "off":
        it = replace(it, boot_seconds=3)
    if fault == "hang":
        # An HTTP probe would notice the hang before any client does.
        it = replace(it, probe=False, traffic="steady", give_up=random.choice((10, 20)))
    if fault == "standby":
        it = replace(it, upstream="cluster", probe=True, traffic="steady", fail_closed=random.random() < 0.3)
    if fault == "probers":
        it = replace(it, upstream="cluster", probe=True, traffic="steady", nodes=4)
    if it.victims == 2 and seed % 3:
        # Only a probe leads to panic mode.
        it = replace(it, probe=True)
    if fault in ("off", "partition", "cut"):
        # An ejection lasts longer than the target for a machine's return, which is for the default settings.
        it = replace(it, outlier=False)
    if fault == "slow":
        it = replace(it, traffic="idle")
    if fault == "partition" and endpoints == 1:
        it = replace(it, seconds=50)
    elif fault == "off" and it.traffic == "idle":
        # Without traffic, no proxy can know of a reboot that is shorter than its time to notice the silence.
        it = replace(it, seconds=40)
    if it.upstream == "address":
        it = replace(it, probe=False, outlier=False, balance="least_request")
        # An address in `to` is a Cluster with one endpoint. Several addresses would be several such Clusters.
        is_sole = endpoints == 1 or fault in ("cut", "loss", "hang", "slow")
        it = replace(it, endpoints=1) if is_sole else replace(it, upstream="cluster")
    if it.upstream == "service":
        # Each instance's machine has a node too.
        is_limited = it.endpoints > 1 and fault in ("off", "partition") and random.random() < 0.5
        it = replace(it, nodes=1, outage_timeout=20 if is_limited else None)
    if it.server == "nginx-h2" and (it.downstream == "tcp" or it.upstream == "address"):
        it = replace(it, server="nginx")
    if it.victims == 2 and it.probe and it.upstream != "service":
        # By default, a Cluster with a healthy endpoint does not panic.
        it = replace(it, panics=it.server == "python")
    return it
