//! The scripts for `nft` and `ip` that set up a workload. Does no I/O.
//!
//! A script replaces single chains and never the table, so what an earlier holder loaded keeps
//! working until its replacement applies. The engine's own tables are left alone.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::addresses::{
    HOLDER_MARK, NODE_SOURCE, NODE_SOURCE_V6, RELAY_INTERFACE, SERVICE_RANGE, WORKLOAD_ADDRESS,
    WORKLOAD_ADDRESS_V6,
};
use crate::host_port::HostPort;
use crate::socket_table::Connection;
use crate::sockets::Listeners;

pub(crate) const TABLE: &str = "inet skein";
const BEFORE_TRACKING: &str = "type filter hook output priority -300;";
/// Before Docker's translation of 127.0.0.11, which has priority -100.
const NAT: &str = "type nat hook output priority -110;";
/// How long after the holder's last heartbeat queries bypass it. Clients retry after 5 s.
const HEARTBEAT_TIMEOUT: &str = "3s";
const SYN: &str = "tcp flags & (syn | ack) == syn";
const NEIGHBOUR_DISCOVERY: &str = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert, \
    nd-router-solicit, nd-router-advert, mld-listener-query, mld-listener-report, mld2-listener-report }";
const ICMP_ERRORS: &str = "meta l4proto { 1, 58 } ct state related";

/// The ports of a container that stay reachable from its engine's network.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OpenPorts<'a> {
    pub(crate) tcp: &'a [u16],
    pub(crate) udp: &'a [u16],
}

/// Creates or replaces a chain. `rules` has one rule per line.
pub(crate) fn chain(name: &str, hook: &str, rules: &str) -> String {
    format!(
        "add table {TABLE}
        add chain {TABLE} {name} {{ {hook} }}
        flush chain {TABLE} {name}
        table {TABLE} {{\nchain {name} {{\n{rules}\n}}\n}}\n"
    )
}

pub(crate) fn add_elements(set: &str, elements: impl IntoIterator<Item: ToString>) -> String {
    let elements: BTreeSet<String> = elements.into_iter().map(|it| it.to_string()).collect();
    if elements.is_empty() {
        return String::new();
    }
    format!(
        "add element {TABLE} {set} {{ {} }}\n",
        Vec::from_iter(elements).join(", ")
    )
}

fn replace_elements(set: &str, elements: impl IntoIterator<Item: ToString>) -> String {
    format!("flush set {TABLE} {set}\n{}", add_elements(set, elements))
}

/// Matches packets to `address`.
pub(crate) fn to(address: IpAddr) -> String {
    let family = if address.is_ipv4() { "ip" } else { "ip6" };
    format!("{family} daddr {address}")
}

fn redirect(protocol: &str, target: SocketAddr) -> String {
    let family = if target.is_ipv4() { "ipv4" } else { "ipv6" };
    format!(
        "meta nfproto {family} meta l4proto {protocol} redirect to :{}\n",
        target.port()
    )
}

/// Drops all input but loopback, replies and the open ports.
pub(crate) fn input(open: OpenPorts<'_>) -> String {
    let sets = format!(
        "add table {TABLE}
        add set {TABLE} open_tcp {{ type inet_service; }}
        add set {TABLE} open_udp {{ type inet_service; }}
        add set {TABLE} earlier_inbound {{ type inet_service . inet_service; }}
        add set {TABLE} earlier_outbound {{ type inet_service . inet_service; }}\n"
    );
    let input = format!(
        "iif lo accept
        tcp dport @open_tcp accept
        udp dport @open_udp accept
        {SYN} drop
        tcp dport . tcp sport @earlier_inbound reject with tcp reset
        tcp dport . tcp sport @earlier_outbound accept
        ct state established ct direction reply accept
        {ICMP_ERRORS} accept
        {NEIGHBOUR_DISCOVERY} accept"
    );
    let cut = "oif lo accept
        tcp sport @open_tcp accept
        tcp flags & rst == 0 tcp sport . tcp dport @earlier_inbound reject with tcp reset";
    [
        sets,
        replace_elements("open_tcp", open.tcp),
        replace_elements("open_udp", open.udp),
        chain(
            "inbound",
            "type filter hook input priority 0; policy drop;",
            &input,
        ),
        chain("cut", "type filter hook output priority -1;", cut),
    ]
    .concat()
}

/// Records the direction of the connections that are older than [`input`]. Connection tracking
/// would take whichever side sends next for the client.
pub(crate) fn earlier_connections(connections: &BTreeSet<Connection>) -> String {
    let ports = |is_inbound| {
        let chosen = connections
            .iter()
            .filter(move |it| it.is_inbound == is_inbound);
        chosen.map(|it| format!("{} . {}", it.local_port, it.remote_port))
    };
    replace_elements("earlier_inbound", ports(true))
        + &replace_elements("earlier_outbound", ports(false))
}

/// Redirects calls, and the queries that match one of `resolvers`. `rest` sees all other packets.
fn redirects(listeners: &Listeners, resolvers: &[String], rest: &str) -> String {
    let dns = listeners.dns.iter();
    let dns = dns.map(|it| redirect("udp", it.udp.address) + &redirect("tcp", it.tcp.address));
    let mut rules = format!(
        "ip saddr {NODE_SOURCE} accept
        ip6 saddr {NODE_SOURCE_V6} accept
        ip daddr {SERVICE_RANGE} ip daddr != {WORKLOAD_ADDRESS} {}",
        redirect("tcp", listeners.calls.address)
    );
    for resolver in resolvers {
        rules += &format!("{resolver} th dport 53 meta mark != {HOLDER_MARK} jump queries\n");
    }
    chain("queries", "", &dns.collect::<String>()) + &chain("redirects", NAT, &(rules + rest))
}

/// The rules of an isolated command. Its SYNs and datagrams leave through `eth0` untracked, where
/// the relay reads them. A SYN that the relay sends again is redirected to one of `relays`.
pub(crate) fn relayed(
    listeners: &Listeners,
    resolvers: &[IpAddr],
    relays: &[SocketAddr],
    host_ports: &[HostPort],
) -> String {
    let mut resolvers: Vec<String> = resolvers.iter().copied().map(to).collect();
    resolvers.extend(["ip daddr 127.0.0.0/8".into(), "ip6 daddr ::1".into()]);
    let (mut tracking, mut diverted) = (String::new(), String::new());
    let mut released = "oif != lo jump to_relay\n".to_owned();
    for packets in host_ports.iter().copied().flat_map(to_host_port) {
        tracking += &format!("{packets} meta mark != {HOLDER_MARK} notrack\n{packets} accept\n");
        diverted += &format!("{packets} meta mark != {HOLDER_MARK} fwd to eth0\n");
        released += &format!("{packets} jump to_relay\n");
    }
    tracking += &format!("oif lo meta mark {HOLDER_MARK} notrack\noif lo accept\n");
    for resolver in &resolvers {
        tracking += &format!("{resolver} th dport 53 accept\n");
    }
    tracking += &format!(
        "meta mark != {HOLDER_MARK} {SYN} notrack
        meta l4proto udp notrack
        icmp type echo-request reject with icmpx type admin-prohibited
        icmpv6 type echo-request reject with icmpx type admin-prohibited"
    );
    let relays = relays.iter().map(|it| redirect("tcp", *it));
    [
        chain(
            "inbound",
            "type filter hook input priority 0; policy drop;",
            "iif lo accept",
        ),
        chain("tracking", BEFORE_TRACKING, &tracking),
        chain("to_relay", "", &relays.collect::<String>()),
        redirects(listeners, &resolvers, &released),
        loopback_ingress(&diverted),
    ]
    .concat()
}

/// Matches the SYNs or datagrams to `port`, for each address family.
fn to_host_port(port: HostPort) -> [String; 2] {
    HostPort::ADDRESSES.map(|address| match port {
        HostPort::Tcp(number) => format!("{} tcp dport {number} {SYN}", to(address)),
        HostPort::Udp(number) => format!("{} udp dport {number}", to(address)),
    })
}

/// No route takes a loopback address to `eth0`, so such packets are moved there as they arrive.
fn loopback_ingress(rules: &str) -> String {
    if rules.is_empty() {
        return String::new();
    }
    let hook = "type filter hook ingress device lo priority 0;";
    format!("table netdev skein {{\nchain host_ports {{\n{hook}\n{rules}}}\n}}\n")
}

/// The rules of a container, besides [`input`]. Docker's resolver queries `forwarders` from inside.
///
/// The chain `permitted` is empty until the `egress` list is known. New connections are dropped
/// until then, and so succeed when their SYN is retransmitted.
pub(crate) fn container(
    listeners: &Listeners,
    resolvers: &[IpAddr],
    forwarders: &[IpAddr],
) -> String {
    let resolvers: Vec<String> = resolvers.iter().copied().map(to).collect();
    let mut outbound = format!(
        "oif lo accept
        ip daddr 127.0.0.0/8 accept
        ip6 daddr ::1 accept
        tcp sport @open_tcp tcp sport . tcp dport @earlier_inbound accept
        tcp sport @open_tcp ct direction reply accept
        udp sport @open_udp ct direction reply accept
        tcp flags & rst == rst accept
        {ICMP_ERRORS} accept
        {NEIGHBOUR_DISCOVERY} accept
        meta mark {HOLDER_MARK} th dport 53 accept\n"
    );
    // For queries that bypass the holder. TCP could carry anything, so the list decides on that.
    for resolver in &resolvers {
        outbound += &format!("{resolver} udp dport 53 accept\n");
    }
    for forwarder in forwarders {
        outbound += &format!("{} th dport 53 meta skuid 0 accept\n", to(*forwarder));
    }
    outbound += "jump permitted
        ct state established accept
        tcp sport . tcp dport @earlier_outbound accept";
    [
        container_redirects(listeners, &resolvers),
        format!("add chain {TABLE} permitted\n"),
        chain(
            "outbound",
            "type filter hook output priority 0; policy drop;",
            &outbound,
        ),
    ]
    .concat()
}

/// Redirects calls and queries. Without the holder's heartbeats, which are empty datagrams, only
/// the queries that the chain `service_names` selects are redirected.
fn container_redirects(listeners: &Listeners, resolvers: &[String]) -> String {
    // A resolver that keeps its socket, as nginx does, would otherwise keep its earlier translation.
    let zone = listeners.dns[0].udp.address.port();
    let mut tracking = format!(
        "meta mark {HOLDER_MARK} udp dport 53 udp length 8 update @alive {{ udp dport }} drop\n"
    );
    let mut redirected = Vec::new();
    for resolver in resolvers {
        tracking += &format!("{resolver} udp dport 53 jump lookups\n");
        redirected.push(format!("{resolver} ct original zone {zone}"));
        redirected.push(format!("{resolver} tcp dport @alive"));
    }
    let declarations = format!(
        "add set {TABLE} alive {{ type inet_service; flags dynamic, timeout; \
        timeout {HEARTBEAT_TIMEOUT}; size 64; }}
        add chain {TABLE} service_names\n"
    );
    let to_holder = format!("ct original zone set {zone} accept");
    let lookups = "udp dport @alive goto to_holder\njump service_names";
    [
        chain("to_holder", "", &to_holder),
        declarations,
        add_elements("alive", [53]),
        chain("lookups", "", lookups),
        chain("tracking", BEFORE_TRACKING, &tracking),
        redirects(listeners, &redirected, ""),
    ]
    .concat()
}

/// The interfaces of an isolated command. With this MTU and without segmentation offload, the relay
/// reads each datagram as one packet.
pub(crate) fn interfaces() -> String {
    format!(
        "link set lo up
        link add eth0 mtu 65535 gso_max_segs 1 type veth peer name {RELAY_INTERFACE} mtu 65535\n"
    )
}

/// Starts the [`interfaces`]. A link-local address would make `getaddrinfo` assume IPv6.
pub(crate) fn default_routes(has_ipv6: bool, routes_ipv6: bool) -> String {
    let mut script = String::new();
    for interface in [RELAY_INTERFACE, "eth0"] {
        if has_ipv6 {
            script += &format!("link set {interface} addrgenmode none\n");
        }
        script += &format!("link set {interface} arp off up\n");
    }
    script += &format!("address add {WORKLOAD_ADDRESS}/32 dev eth0\nroute add default dev eth0\n");
    if has_ipv6 && routes_ipv6 {
        script += &format!("address add {WORKLOAD_ADDRESS_V6}/128 dev eth0 nodad\n");
        script += "route add ::/0 dev eth0\n";
    }
    script
}

/// The routes for calls. That of the node's source comes last, so a container can wait for it.
pub(crate) fn service_routes(has_ipv6: bool) -> String {
    let mut script = String::new();
    if has_ipv6 {
        script += &format!("route replace local {NODE_SOURCE_V6} dev lo\n");
    }
    script += &format!(
        "route replace local {WORKLOAD_ADDRESS} dev lo metric 1
        route replace local {SERVICE_RANGE} dev lo src {WORKLOAD_ADDRESS}
        route replace local {NODE_SOURCE} dev lo src {WORKLOAD_ADDRESS}\n"
    );
    script
}
