//! The facts about a request that plugins can read as properties, other than its headers.

use std::net::SocketAddr;

use http::Version;
use proxy_config::compiled::ResourceName;
use proxy_filters::{Request, Response};
use tls::PeerIdentity;
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct Attributes {
    pub(crate) version: Version,
    pub(crate) started: Instant,
    pub(crate) source: SocketAddr,
    pub(crate) destination: SocketAddr,
    pub(crate) peer: Option<Box<PeerIdentity>>,
    pub(crate) virtual_host: ResourceName,
    /// Known from the start only if the route has one cluster.
    pub(crate) cluster: Option<ResourceName>,
    pub(crate) endpoint: Option<String>,
}

impl Attributes {
    pub(crate) fn of(request: &dyn Request) -> Self {
        let route = request.route();
        let cluster = match route.action.split().map(|split| &*split.targets) {
            Some([only]) => Some(only.cluster.name.clone()),
            _ => None,
        };
        Self {
            version: request.version(),
            started: request.started(),
            source: request.peer_address(),
            destination: request.local_address(),
            peer: request.peer_identity().cloned().map(Box::new),
            virtual_host: route.virtual_host.clone(),
            cluster,
            endpoint: None,
        }
    }

    pub(crate) fn add_response(&mut self, request: &dyn Request, response: &Response<'_>) {
        self.cluster = self.cluster.take().or_else(|| request.cluster().cloned());
        self.endpoint = response.endpoint.map(str::to_owned);
    }
}
