//! What sets the clusters and endpoints of a Service apart from those of a Cluster.

use std::net::SocketAddr;
use std::sync::Arc;

use model::NodeName;

use crate::value::address::{Address, synthetic_address};
use crate::value::name::ResourceName;
use crate::value::service_host::SERVICE_DOMAIN;

/// The port of an instance's synthetic address. That of a Unix socket has port 1.
const SYNTHETIC_PORT: u16 = 2;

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
    /// What its instances speak.
    pub protocol: ServiceProtocol,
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
}

impl Instance {
    /// The synthetic address that identifies the instance in pools and health reports. It covers
    /// every field, so an instance that moves is a new endpoint.
    pub fn identity(&self) -> SocketAddr {
        let Self {
            id,
            node,
            via,
            address,
        } = self;
        synthetic_address(&format!("{id} {node} {via} {address}"), SYNTHETIC_PORT)
    }

    /// The SNI of connections to this instance.
    pub fn server_name(&self, service: &ResourceName) -> String {
        let ResourceName { namespace, name } = service;
        format!("{}.{name}.{namespace}.{SERVICE_DOMAIN}", self.id)
    }
}
