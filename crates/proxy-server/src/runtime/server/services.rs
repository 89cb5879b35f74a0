//! The server's part in the listeners for service calls: updating them with each config, retrying
//! those that could not be bound, and publishing their addresses.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use proxy_config::compiled::CompiledConfig;
use tokio::sync::watch;

use super::{Bound, ProxyServer};
use crate::net::bind::{Owner, SharedPorts, retain_stored};
use crate::outbound::options::ServiceOptions;
use crate::runtime::listener_plan::BoundListener;
use crate::runtime::service_listeners::ServiceListeners;
use crate::runtime::service_sockets::{ServiceSockets, SocketChanges};

impl ProxyServer {
    /// The addresses for service calls. They are current when [`ProxyServer::apply`] returns.
    pub fn service_listeners(&self) -> watch::Receiver<Arc<ServiceListeners>> {
        self.service_listeners.subscribe()
    }

    /// Tries again to bind the listeners for service calls that have an error.
    pub async fn retry_service_listeners(&self) {
        if self.service_listeners.borrow().errors.is_empty() {
            return;
        }
        let mut bound = self.bound.lock().await;
        let config = self.metrics.sources().config.clone();
        let changes = bound.update_services(&config, &[]).await;
        if !changes.opened.is_empty() || !changes.close.is_empty() {
            let (snapshot, filters) = (Arc::new(self.snapshot(&config, &bound)), Arc::default());
            self.apply_to_workers(&snapshot, &filters, changes.opened, &changes.close, &[])
                .await;
        }
        self.finish_service_update(&bound);
    }

    /// Releases the stored sockets that the workers have closed, and publishes the addresses.
    pub(super) fn finish_service_update(&self, bound: &Bound) {
        let active = bound.services.iter().flat_map(ServiceSockets::active);
        let served: BTreeSet<_> = active.map(|listener| listener.bound).collect();
        retain_stored(Owner::Services, |address| served.contains(&address));
        if let Some(services) = &bound.services {
            self.service_listeners.send_if_modified(|known| {
                std::mem::replace(known, services.status().clone()) != *known
            });
        }
    }

    /// Stops retrying at shutdown. The stored sockets remain for the next process.
    pub(super) fn stop_service_listeners(&self) {
        self.service_listeners.send_replace(Arc::default());
    }
}

impl Bound {
    pub(super) fn new(
        services: Option<ServiceOptions>,
        workers: usize,
        data_dir: Option<&Path>,
    ) -> Self {
        Self {
            declared: Vec::new(),
            services: services.map(|options| ServiceSockets::new(options, workers, data_dir)),
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &BoundListener> {
        let services = self.services.iter().flat_map(ServiceSockets::active);
        self.declared.iter().chain(services)
    }

    pub(super) fn shared_ports(&self) -> SharedPorts {
        let ports = self.services.as_ref().map(ServiceSockets::shared_ports);
        ports.unwrap_or_default()
    }

    /// Binds what the services of `config` need, next to the declared listeners that are being
    /// served and the `planned` ones.
    pub(super) async fn update_services(
        &mut self,
        config: &CompiledConfig,
        planned: &[BoundListener],
    ) -> SocketChanges {
        let Some(services) = &mut self.services else {
            return SocketChanges::default();
        };
        let declared = self.declared.iter().chain(planned);
        let declared: Vec<_> = declared.map(|listener| listener.bound).collect();
        services.update(config, &declared).await
    }
}
