//! The names of traffic: the flows that nodes count, and the series that they are judged in.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::text::Quoted;

/// A part of the traffic that is judged separately. Reasons prefer the earlier variants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Series {
    /// The TLS handshakes of a listener.
    Handshakes(String),
    /// The calls that the instances of a service receive from one caller.
    Call {
        /// The calling service, or `edge`.
        caller: String,
        /// The called service.
        service: String,
    },
    /// The traffic of a route.
    Route {
        /// The route's virtual host.
        host: String,
        /// What identifies the route across versions: its name or its match, not its position.
        route: String,
    },
    /// The calls to a service, named `name` or `namespace/name`.
    Service(String),
    /// The traffic of a cluster, named `namespace/name`.
    Cluster(String),
    /// The traffic of a virtual host.
    Host(String),
    /// The traffic of a listener.
    Listener(String),
    /// All traffic.
    All,
}

impl Series {
    /// The series of a cluster's key. The clusters that a Service generates are that service.
    pub fn of_cluster(key: &str) -> Self {
        Self::of_generated(key).unwrap_or_else(|| Self::Cluster(key.to_owned()))
    }

    /// The service, if one has generated the cluster or virtual host of this name.
    pub fn of_generated(name: &str) -> Option<Self> {
        // The name of a port may follow.
        let mut parts = name.split(':');
        let (prefix, service) = (parts.next()?, parts.next()?);
        // `address:HOST:PORT` is the implicit cluster of an address in `to`.
        if prefix.rsplit('/').next() == Some("address") {
            return None;
        }
        Some(Self::Service(match prefix.split_once('/') {
            None | Some(("default", _)) => service.to_owned(),
            Some((namespace, _)) => format!("{namespace}/{service}"),
        }))
    }

    /// Whether the flow belongs to the resource. A listener includes its handshakes, and a service
    /// the calls that it receives.
    pub(crate) fn covers(&self, flow: &Flow) -> bool {
        match (self, &flow.entry) {
            (Self::All, _) => true,
            (Self::Listener(name), Some(Self::Handshakes(listener))) => name == listener,
            (Self::Service(name), Some(Self::Call { service, .. })) => name == service,
            _ => flow.series().any(|it| it == self),
        }
    }

    fn name_bytes(&self) -> usize {
        match self {
            Self::Route { host, route } => host.len() + route.len(),
            Self::Call { caller, service } => caller.len() + service.len(),
            Self::Handshakes(name)
            | Self::Service(name)
            | Self::Cluster(name)
            | Self::Host(name)
            | Self::Listener(name) => name.len(),
            Self::All => 0,
        }
    }
}

impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Listener(name) | Self::Handshakes(name) => write!(f, "listener {}", Quoted(name)),
            Self::Call { caller, service } if caller == "edge" => {
                write!(f, "service {} from the edge", Quoted(service))
            }
            Self::Call { caller, service } => {
                write!(
                    f,
                    "service {} from service {}",
                    Quoted(service),
                    Quoted(caller)
                )
            }
            Self::Route { host, route } => {
                write!(f, "route {} of host {}", Quoted(route), Quoted(host))
            }
            Self::Service(name) => write!(f, "service {}", Quoted(name)),
            Self::Cluster(name) => write!(f, "cluster {}", Quoted(name)),
            Self::Host(name) => write!(f, "virtual host {}", Quoted(name)),
            Self::All => f.write_str("any resource"),
        }
    }
}

/// One way through a node. Each request, connection and handshake is in one flow.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Flow {
    /// Where it arrives: a listener, its handshakes, a received call, or the service that a local
    /// workload calls.
    pub entry: Option<Series>,
    /// Its virtual host.
    pub host: Option<Series>,
    /// Its route.
    pub route: Option<Series>,
    /// The cluster or service that it is sent to, unless that is the entry.
    pub target: Option<Series>,
}

impl Flow {
    /// The flow that ends at its entry.
    pub fn at(entry: Series) -> Self {
        Self {
            entry: Some(entry),
            ..Self::default()
        }
    }

    /// The series that it counts in.
    pub(crate) fn series(&self) -> impl Iterator<Item = &Series> {
        [&self.entry, &self.host, &self.route, &self.target]
            .into_iter()
            .flatten()
    }

    /// Whether its requests matched no route.
    pub(crate) fn is_unrouted(&self) -> bool {
        self.series().all(|it| matches!(it, Series::Listener(_)))
    }

    pub(crate) fn is_handshake(&self) -> bool {
        matches!(self.entry, Some(Series::Handshakes(_)))
    }

    /// The service, if this is the first hop of a call.
    pub(crate) fn called_service(&self) -> Option<&str> {
        self.series().find_map(|it| match it {
            Series::Service(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// The service, if this is the second hop of a call.
    pub(crate) fn served_service(&self) -> Option<&str> {
        match &self.entry {
            Some(Series::Call { service, .. }) => Some(service),
            _ => None,
        }
    }

    pub(crate) fn name_bytes(&self) -> usize {
        self.series().map(Series::name_bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_of_an_address_is_not_a_service() {
        let key = "shop/address:api:80";
        assert_eq!(Series::of_cluster(key), Series::Cluster(key.to_owned()));
        let service = Series::Service("address/api".to_owned());
        assert_eq!(Series::of_cluster("address/service:api:80"), service);
    }
}
