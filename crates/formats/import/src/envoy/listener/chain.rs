//! One filter chain: its conditions, its TLS and its network filters.

use proxy_config::{AlpnName, ServerName};
use serde_json::Value;

use super::manager::Manager;
use super::tcp_proxy::TcpProxy;
use crate::envoy::context::Context;
use crate::envoy::extension::Extension;
use crate::envoy::read::{Lost, Read, lost, parses, push_new};
use crate::envoy::tls::{self, Downstream, Transport};
use crate::envoy::{address, filters};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security, Telemetry};

/// Filters that decode a protocol for statistics, in front of a TCP proxy: type and name.
const OBSERVERS: [(&str, &str); 5] = [
    ("MongoProxy", "mongo_proxy"),
    ("MySQLProxy", "mysql_proxy"),
    ("PostgresProxy", "postgres_proxy"),
    ("ZooKeeperProxy", "zookeeper_proxy"),
    ("KafkaBroker", "kafka_broker"),
];

/// What a chain needs to know about its listener.
#[derive(Clone, Copy)]
pub(super) struct Socket {
    pub(super) port: u64,
    pub(super) has_proxy_protocol: bool,
}

/// A `FilterChainMatch`. An empty list matches every connection.
#[derive(Default)]
pub(super) struct Conditions {
    pub(super) server_names: Vec<String>,
    pub(super) alpn: Vec<String>,
    pub(super) is_tls: Option<bool>,
    pub(super) sources: Vec<String>,
}

pub(super) enum Action<'a> {
    Http(Manager<'a>),
    Tcp(TcpProxy),
    /// The chain has no filter that forwards, or it could not be converted.
    Refuse,
}

pub(super) struct Chain<'a> {
    pub(super) field: Field<'a>,
    pub(super) conditions: Conditions,
    pub(super) tls: Option<Downstream>,
    pub(super) handshake_timeout: Option<String>,
    /// The `authorize` filters on the client's address.
    pub(super) filters: Vec<Value>,
    pub(super) action: Action<'a>,
}

/// The chains of a listener that can match, the default one last.
pub(super) fn read_all<'a>(
    listener: Field<'a>,
    socket: Socket,
    cx: &mut Context<'a, '_>,
) -> Result<Vec<Chain<'a>>, Lost> {
    if listener.lacks_support(
        &["filter_chain_matcher", "fcds_config"],
        Routing,
        "not supported; select the chains with `filter_chain_match`",
    ) {
        return Err(Lost);
    }
    let mut chains = Vec::new();
    for field in listener.list("filter_chains") {
        let matcher = field.get("filter_chain_match");
        if matcher
            .and_then(|it| it.number_of("destination_port"))
            .is_some_and(|it| it != socket.port)
        {
            field.dropped(
                Routing,
                "the chain is for another port than the listener's; give it a listener",
            );
            continue;
        }
        let conditions = matcher.map(|it| Conditions::of(it, socket)).transpose()?;
        chains.push(Chain::of(field, conditions.unwrap_or_default(), cx));
    }
    if let Some(field) = listener.get("default_filter_chain") {
        field.same_all(&["filter_chain_match"]);
        chains.push(Chain::of(field, Conditions::default(), cx));
    }
    Ok(chains)
}

impl Conditions {
    /// Without one of its conditions, a chain would get the connections of others.
    fn of(matcher: Field<'_>, socket: Socket) -> Result<Self, Lost> {
        let mut unsupported = vec![
            "prefix_ranges",
            "source_ports",
            "address_suffix",
            "suffix_len",
        ];
        if matcher
            .keyword_of("source_type")
            .is_some_and(|it| it != "ANY")
        {
            unsupported.push("source_type");
        }
        let mut ranges = matcher.list("source_prefix_ranges");
        if socket.has_proxy_protocol || !ranges.is_empty() {
            unsupported.push("direct_source_prefix_ranges");
        } else {
            ranges = matcher.list("direct_source_prefix_ranges");
        }
        let consequence = "connections cannot be selected by this; use a listener for each chain";
        if matcher.lacks_support(&unsupported, Routing, consequence) {
            return Err(Lost);
        }
        Ok(Self {
            server_names: names::<ServerName>(
                matcher.list("server_names"),
                str::to_ascii_lowercase,
            )?,
            alpn: names::<AlpnName>(matcher.list("application_protocols"), str::to_owned)?,
            is_tls: matcher
                .text_of("transport_protocol")
                .filter(|it| !it.is_empty())
                .map(|it| it == "tls"),
            sources: ranges
                .into_iter()
                .map(address::network)
                .collect::<Result<_, _>>()?,
        })
    }
}

fn names<T: std::str::FromStr>(
    fields: Vec<Field<'_>>,
    spell: fn(&str) -> String,
) -> Result<Vec<String>, Lost> {
    let mut names = Vec::new();
    for field in fields {
        let name = field.text().filter(|name| parses::<T>(name));
        let name = name.ok_or_else(|| lost(field, Routing, "not a valid name; correct it"))?;
        push_new(&mut names, spell(name));
    }
    Ok(names)
}

impl<'a> Chain<'a> {
    fn of(field: Field<'a>, conditions: Conditions, cx: &mut Context<'a, '_>) -> Self {
        field.same_all(&["name"]);
        field.drop_all(&[(
            "metadata",
            Telemetry,
            "a Listener has no metadata; use `labels`",
        )]);
        let mut chain = Self {
            field,
            conditions,
            tls: None,
            handshake_timeout: field.nonzero_time_of("transport_socket_connect_timeout"),
            filters: Vec::new(),
            action: Action::Refuse,
        };
        if chain.read(cx).is_err() {
            chain.action = Action::Refuse;
            field.same();
        }
        chain
    }

    fn read(&mut self, cx: &mut Context<'a, '_>) -> Result<(), Lost> {
        let context = Transport::of(self.field)?.tls;
        self.tls = context.map(|it| tls::downstream(it, cx)).transpose()?;
        for field in self.field.list("filters") {
            let filter = Extension::of(field);
            match filter.config {
                Some(config) if filter.is("HttpConnectionManager", "http_connection_manager") => {
                    let checks_peer =
                        !self.filters.is_empty() || !self.conditions.sources.is_empty();
                    self.action = Action::Http(Manager::of(config, checks_peer, cx)?);
                }
                Some(config) if filter.is("TcpProxy", "tcp_proxy") => {
                    self.action = Action::Tcp(TcpProxy::of(config, cx)?);
                }
                Some(config) if filter.is("RBAC", "rbac") => {
                    self.filters.extend(filters::network_rbac(config))
                }
                _ => other_filter(field, &filter)?,
            }
        }
        Ok(())
    }

    pub(super) fn is_served(&self) -> bool {
        !matches!(self.action, Action::Refuse)
    }
}

fn other_filter(field: Field<'_>, filter: &Extension<'_>) -> Result<(), Lost> {
    // With any other setting, these filters also change or protect the traffic.
    let only_counts = |config: Field<'_>| {
        let mut names = config.entries().into_iter().map(|(name, _)| name);
        names.all(|name| matches!(name, "@type" | "stat_prefix" | "statPrefix"))
    };
    if OBSERVERS.iter().any(|(kind, name)| filter.is(kind, name))
        && filter.config.is_none_or(only_counts)
    {
        field.dropped(
            Telemetry,
            "the protocol is forwarded without being decoded for statistics",
        );
    } else if filter.is("ConnectionLimit", "connection_limit") {
        field.dropped(Behavior, "only the node's limit on connections applies");
    } else if filter.is("LocalRateLimit", "local_ratelimit") || filter.is("RateLimit", "ratelimit")
    {
        field.dropped(
            Security,
            "the rate of new connections is not limited; limit it in a firewall",
        );
    } else {
        let impact = if filter.is("ExtAuthz", "ext_authz") {
            Security
        } else {
            Routing
        };
        let consequence = format!(
            "the network filter {:?} is not supported, so the chain's connections are refused; \
             Skein proxies HTTP and plain TCP",
            filter.label()
        );
        return Err(lost(field, impact, &consequence));
    }
    Ok(())
}
