//! The server's part in the listeners for service calls: updating them with each config, retrying
//! those that could not be bound, and publishing their addresses.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use proxy_config::compiled::{CompiledConfig, ResourceName};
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

    /// Binds the address of `service`, now and after a restart, and returns it if it can be called.
    ///
    /// This returns at once if the address is already bound, and otherwise waits for any
    /// [`ProxyServer::apply`]. Like that, it must not be cancelled.
    pub async fn open_service_address(&self, service: &ResourceName) -> Option<Ipv4Addr> {
        let address = || self.service_listeners.borrow().address_of(service);
        let exists = || {
            self.metrics
                .sources()
                .config
                .services
                .get(service)
                .is_some()
        };
        if address().is_none() && exists() {
            let mut bound = self.bound.lock().await;
            bound.services.as_mut()?.request(service);
            self.update_service_listeners(&mut bound).await;
        }
        address()
    }

    /// Tries again to bind the listeners for service calls that have an error, except for a
    /// service's address that was in use: its owner may only be restarting.
    pub async fn retry_service_listeners(&self) {
        if self.service_listeners.borrow().errors.is_empty() {
            return;
        }
        let mut bound = self.bound.lock().await;
        self.update_service_listeners(&mut bound).await;
    }

    async fn update_service_listeners(&self, bound: &mut Bound) {
        // Draining workers take no more commands.
        if self.is_draining.load(Ordering::Relaxed) {
            return;
        }
        let config = self.metrics.sources().config.clone();
        let changes = bound.update_services(&config, &[]).await;
        if !changes.opened.is_empty() || !changes.close.is_empty() {
            let (snapshot, filters) = (Arc::new(self.snapshot(&config, bound)), Arc::default());
            self.apply_to_workers(&snapshot, &filters, changes.opened, &changes.close, &[])
                .await;
        }
        self.finish_service_update(bound);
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
