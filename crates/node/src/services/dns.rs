//! Runs the DNS server for `skein.` while the config has Services.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use proxy_config::Address;
use proxy_config::compiled::{Endpoint, ResourceName};
use proxy_dns::server::{InstanceRecord, Server, Zone};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::services::catalog::Catalog;

/// The wait after the address could not be bound.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The task that binds and serves.
pub(super) struct DnsTask {
    pub(super) address: SocketAddr,
    /// The servers for other names; empty for the system's.
    pub(super) upstreams: Vec<SocketAddr>,
    pub(super) catalog: Catalog,
    /// The output: why the server is not running although it should.
    pub(super) error: watch::Sender<Option<String>>,
}

impl DnsTask {
    /// Never returns. The server stays once it has started, because the machine's resolver may
    /// depend on it for other names.
    pub(super) async fn run(self) {
        let mut active = self.catalog.active.clone();
        loop {
            let needed = active.wait_for(|it| !it.compiled.config.services.is_empty());
            if needed.await.map(drop).is_err() {
                return std::future::pending().await;
            }
            match Server::bind(self.address).await {
                Ok(server) => {
                    self.error.send_replace(None);
                    match server.run(Arc::new(self.catalog), self.upstreams).await {}
                }
                // A retry would take the port from its owner as soon as that restarts.
                Err(error) if error.kind() == ErrorKind::AddrInUse => {
                    self.report(&error, "free the port and restart the node");
                    return std::future::pending().await;
                }
                Err(error) => self.report(&error, "grant CAP_NET_BIND_SERVICE"),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    fn report(&self, error: &io::Error, remedy: &str) {
        let message = format!(
            "failed to bind the DNS server to {}: {error}; {remedy}, or set --service-dns to \
             another address or `off`",
            self.address
        );
        if self.error.send_replace(Some(message.clone())).as_ref() != Some(&message) {
            tracing::warn!(fault = %message, "the names of services do not resolve on this node");
        }
    }
}

impl Zone for Catalog {
    fn address(&self, service: &ResourceName) -> Option<Ipv4Addr> {
        self.listeners.borrow().address_of(service)
    }

    fn open<'a>(&'a self, service: &'a ResourceName) -> BoxFuture<'a, ()> {
        let (proxy, service) = (Arc::clone(&self.proxy), service.clone());
        // In a task of its own, because it must not be cancelled.
        let opening = tokio::spawn(async move { proxy.open_service_address(&service).await });
        Box::pin(async move { drop(opening.await) })
    }

    fn instances(&self, service: &ResourceName) -> Option<Vec<InstanceRecord>> {
        let config = self.config();
        let instances = self.instances_of(config.services.get(service)?).into_iter();
        let usable = instances.filter(|it| it.condition.is_eligible());
        Some(usable.filter_map(|it| record(&it.endpoint)).collect())
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        let config = self.config();
        let mut services = config.services.values();
        services.any(|service| *service.name.namespace == *namespace)
    }
}

fn record(endpoint: &Endpoint) -> Option<InstanceRecord> {
    let instance = endpoint.instance.as_ref()?;
    let listens = match instance.address {
        Address::Ip(address) => Some(address),
        Address::Unix(_) | Address::Name(_) => None,
    };
    let is_routable = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified();
    let own_ip = listens.map(|address| address.ip()).filter(is_routable);
    Some(InstanceRecord {
        ip: own_ip.unwrap_or_else(|| instance.via.ip()),
        port: listens.map(|address| address.port()),
        weight: endpoint.weight,
        priority: endpoint.priority,
    })
}
