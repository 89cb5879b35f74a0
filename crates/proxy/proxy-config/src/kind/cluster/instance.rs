//! What sets the clusters and endpoints of a Service apart from those of a Cluster.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use model::NodeName;

use super::offer::Offer;
use crate::value::address::{Address, synthetic_address};
use crate::value::name::ResourceName;
use crate::value::service_host::{LABEL_BYTES_MAX, SERVICE_DOMAIN};

/// The port of an instance's synthetic address. That of a Unix socket has port 1.
const SYNTHETIC_PORT: u16 = 2;
/// The upper half of the addresses that isolated instances are registered with: 100:0:0:1::/64,
/// which is reserved and never routed.
const WORKLOAD_PREFIX: u128 = 0x0100_0000_0000_0001;

/// What the instances of a Service speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceProtocol {
    /// HTTP/1.1.
    Http,
    /// HTTP/2 with prior knowledge, which includes gRPC.
    Http2,
    /// Any TCP protocol.
    Tcp,
}

impl ServiceProtocol {
    /// The keyword in the config.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Http2 => "http2",
            Self::Tcp => "tcp",
        }
    }
}

/// The Service that an outbound cluster leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceTarget {
    /// The Service's name.
    pub name: ResourceName,
    /// What its instances speak on the port.
    pub protocol: ServiceProtocol,
    /// The number of a named port. Nodes exchange this and not the name, so that naming or renaming a
    /// port fails no call while they have different versions of the config.
    pub port: Option<u16>,
    /// How long undelivered calls wait for an instance to return.
    pub instance_wait: Duration,
    /// How long a connection between nodes outlasts a loss of contact.
    pub outage_timeout: Duration,
}

impl ServiceTarget {
    /// The SNI of connections to `instance`. Version 0.2 refuses one that has a port.
    pub fn server_name(&self, instance: &Instance) -> String {
        let host = instance.server_name(&self.name);
        match self.port {
            Some(port) => format!("{port}.{host}"),
            None => host,
        }
    }
}

/// A registered instance of a Service, which callers reach through the node that runs it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Instance {
    /// One DNS label, unique in the Service.
    pub id: Arc<str>,
    /// The node that runs it.
    pub node: NodeName,
    /// The service port of that node.
    pub via: SocketAddr,
    /// Where the instance listens on that node. For display and DNS only: never dial it.
    pub address: Address,
    /// What is optional about it.
    pub details: InstanceDetails,
}

/// The optional parts of an instance's registration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct InstanceDetails {
    /// Its name, unless that is its node's.
    pub name: Option<Arc<str>>,
    /// Its ports, starting with that of its address; empty if that is unnamed and the only one.
    pub ports: Vec<Offer>,
    /// The wildcard address that it listens on, if it does.
    pub bound: Option<IpAddr>,
}

/// One port of an instance of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalPort {
    /// The instance's id.
    pub id: Arc<str>,
    /// The endpoint address of the instance's first port, by which the service port knows it.
    pub instance: SocketAddr,
    /// All ports of the instance.
    pub offers: Arc<[Offer]>,
    /// The position of this one among them.
    pub index: usize,
}

/// The IP address that stands for a network namespace in registrations. It tells instances with the
/// same port number apart, for nodes of any version.
pub fn workload_ip(id: u64) -> IpAddr {
    Ipv6Addr::from_bits(WORKLOAD_PREFIX << 64 | u128::from(id)).into()
}

/// Whether `ip` is a result of [`workload_ip`].
pub fn is_workload_ip(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.to_bits() >> 64 == WORKLOAD_PREFIX)
}

/// An address for display. One that stands for a network namespace exists nowhere.
pub(super) fn location(address: SocketAddr) -> String {
    match address.ip() {
        IpAddr::V6(ip) if is_workload_ip(address.ip()) => {
            let [.., high, low] = ip.segments();
            format!("isolated-{high:04x}{low:04x}:{}", address.port())
        }
        _ => address.to_string(),
    }
}

/// The name of the first unnamed instance of a Service on `node`: its own, as a DNS label.
pub fn default_instance_name(node: &NodeName) -> String {
    let fit = |it: char| {
        if it.is_ascii_alphanumeric() {
            it.to_ascii_lowercase()
        } else {
            '-'
        }
    };
    let name: String = node
        .as_str()
        .chars()
        .take(LABEL_BYTES_MAX)
        .map(fit)
        .collect();
    name.trim_matches('-').to_owned()
}

/// The name of a further unnamed instance. The `i` keeps the second instance on `web` apart from the
/// first on `web-2`.
pub fn numbered_instance_name(node: &NodeName, number: u16) -> String {
    let (name, suffix) = (default_instance_name(node), format!("-i{number}"));
    let kept = &name[..name.len().min(LABEL_BYTES_MAX - suffix.len())];
    format!("{kept}{suffix}").trim_start_matches('-').to_owned()
}

/// The unnamed offer of the port of `address`.
pub fn sole_offer(address: &Address) -> Offer {
    let number = match address {
        Address::Ip(address) => address.port(),
        Address::Unix(_) | Address::Name(_) => 0,
    };
    Offer { name: None, number }
}

impl Instance {
    /// Its name under `instances.skein`. Several instances may share one.
    pub fn name(&self) -> Cow<'_, str> {
        let given = self.details.name.as_deref();
        given.map_or_else(|| default_instance_name(&self.node).into(), Cow::Borrowed)
    }

    /// Whether its name follows from its node's.
    pub fn has_default_name(&self) -> bool {
        self.details.name.as_deref().is_none_or(|name| {
            let number = name.rsplit_once('i').and_then(|(_, it)| it.parse().ok());
            number.is_some_and(|it| name == numbered_instance_name(&self.node, it))
        })
    }

    /// Whether it runs in a network namespace of its own.
    pub fn is_isolated(&self) -> bool {
        matches!(self.address, Address::Ip(address) if is_workload_ip(address.ip()))
    }

    /// Its ports; at least one.
    pub fn offers(&self) -> Cow<'_, [Offer]> {
        match &*self.details.ports {
            [] => vec![sole_offer(&self.address)].into(),
            ports => ports.into(),
        }
    }

    /// Where it really listens, for people.
    pub fn shown_address(&self) -> String {
        let port = sole_offer(&self.address).number;
        match self.details.bound {
            _ if self.is_isolated() => format!("isolated:{port}"),
            Some(ip) => SocketAddr::new(ip, port).to_string(),
            None => self.address.to_string(),
        }
    }

    /// What tells it from the other instances of its node in logs and metrics.
    pub(super) fn location(&self) -> String {
        match self.address {
            Address::Ip(address) => location(address),
            _ => self.address.to_string(),
        }
    }

    /// The synthetic address that identifies the instance in pools and health reports. It covers
    /// where it is, so an instance that moves is a new endpoint.
    pub fn identity(&self) -> SocketAddr {
        let Self {
            id,
            node,
            via,
            address,
            details: _,
        } = self;
        synthetic_address(&format!("{id} {node} {via} {address}"), SYNTHETIC_PORT)
    }

    /// The host name of this instance between nodes.
    pub fn server_name(&self, service: &ResourceName) -> String {
        let ResourceName { namespace, name } = service;
        format!("{}.{name}.{namespace}.{SERVICE_DOMAIN}", self.id)
    }
}
