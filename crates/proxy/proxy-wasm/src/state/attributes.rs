//! The facts about a request that plugins can read as properties, other than its headers.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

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
    pub(crate) connection_id: Option<u64>,
    pub(crate) server_name: Option<Box<str>>,
    pub(crate) tls_version: Option<&'static str>,
    pub(crate) response_flags: Arc<AtomicU64>,
    pub(crate) route: Option<Arc<str>>,
    pub(crate) virtual_host: ResourceName,
    /// Known from the start only if the route has one cluster.
    pub(crate) cluster: Option<ResourceName>,
    pub(crate) endpoint: Option<String>,
    /// Where the response came from.
    pub(crate) code_details: Option<Cow<'static, str>>,
}

impl Attributes {
    pub(crate) fn of(request: &dyn Request) -> Self {
        let route = request.route();
        let cluster = match route.action.split().map(|split| &*split.targets) {
            Some([only]) => Some(only.cluster.name.clone()),
            _ => None,
        };
        let tls = request.tls_parameters();
        Self {
            version: request.version(),
            started: request.started(),
            source: request.peer_address(),
            destination: request.local_address(),
            peer: request.peer_identity().cloned().map(Box::new),
            connection_id: request.connection_id(),
            server_name: tls.and_then(|tls| tls.server_name.clone()),
            tls_version: tls.map(|tls| tls.version),
            response_flags: request.log().response_flags.get_or_insert_default().clone(),
            route: route.name.clone(),
            virtual_host: route.virtual_host.clone(),
            cluster,
            endpoint: None,
            code_details: None,
        }
    }

    pub(crate) fn add_response(&mut self, request: &dyn Request, response: &Response<'_>) {
        self.cluster = self.cluster.take().or_else(|| request.cluster().cloned());
        self.endpoint = response.endpoint.map(str::to_owned);
        self.code_details = Some(match (response.endpoint, &request.log().reply) {
            (Some(_), _) => "via_upstream".into(),
            (None, Some(verdict)) => verdict.rule.clone(),
            (None, None) => "local_reply".into(),
        });
    }
}
