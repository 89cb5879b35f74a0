//! The server's part in the listeners for service calls: updating them with each config, retrying
//! those that could not be bound, publishing their addresses, and serving those of workloads.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use proxy_config::compiled::{CompiledConfig, ResourceName};
use socket2::{Domain, Protocol, Socket};
use tokio::sync::{oneshot, watch};

use super::{Bound, ProxyServer};
use crate::cluster::UsedServices;
use crate::net::bind::{BindAddress, Owner, SharedPorts, retain_stored};
use crate::net::reserved::ReservedPorts;
use crate::outbound::callee::Callee;
use crate::outbound::callers::{Identified, WorkloadCalls};
use crate::outbound::network::CallerNetwork;
use crate::outbound::options::ServiceOptions;
use crate::runtime::listener_plan::BoundListener;
use crate::runtime::service_listeners::ServiceListeners;
use crate::runtime::service_sockets::{ServiceSockets, SocketChanges};

impl ProxyServer {
    /// The addresses for service calls. They are current when [`ProxyServer::apply`] returns.
    pub fn service_listeners(&self) -> watch::Receiver<Arc<ServiceListeners>> {
        self.service_listeners.subscribe()
    }

    /// The Services that this node has called. The caller adds those that it uses otherwise.
    pub fn used_services(&self) -> &UsedServices {
        &self.used_services
    }

    /// Sets whether the discovered endpoints of each of these Services are only a sample. This takes
    /// effect no earlier than a preceding [`ProxyServer::set_discovered`].
    pub fn set_sampled(&self, sampled: impl IntoIterator<Item = (ResourceName, bool)>) {
        self.cluster_manager.set_sampled(sampled);
    }

    /// Whether the cluster with this key has only a sample of its Service's instances.
    pub fn has_sample(&self, key: &str) -> bool {
        let shared = self.metrics.sources().clusters.get(key).cloned();
        let endpoint_set = shared.and_then(|it| it.endpoint_set.newest());
        endpoint_set.is_some_and(|it| it.is_sample)
    }

    /// The addresses at which a caller in `network` can reach these instances of `service` now.
    /// `None` stands for any instance. One without an address is left out.
    pub fn service_addresses(
        &self,
        network: CallerNetwork,
        service: &ResourceName,
        instances: &[Option<Arc<str>>],
    ) -> Vec<Ipv4Addr> {
        let listeners = self.service_listeners.borrow().clone();
        let address = |callee| listeners.address_in(network, &callee);
        callees(service, instances).filter_map(address).collect()
    }

    /// Assigns those addresses, and binds them if `network` needs that, now and after a restart.
    ///
    /// This waits for any [`ProxyServer::apply`]. Like that, it must not be cancelled.
    pub async fn open_service_addresses(
        &self,
        network: CallerNetwork,
        service: &ResourceName,
        instances: &[Option<Arc<str>>],
    ) {
        let mut bound = self.bound.lock().await;
        let config = self.metrics.sources().config.clone();
        let (Some(sockets), Some(found)) = (&mut bound.services, config.services.get(service))
        else {
            return;
        };
        let mut running = BTreeSet::new();
        for cluster in (found.all_ports.iter()).filter_map(|it| self.cluster(&it.outbound.key)) {
            let registered = cluster.endpoints.iter().flat_map(|it| &it.instance);
            running.extend(registered.map(|it| it.name().into_owned()));
        }
        for callee in callees(service, instances) {
            sockets.request(&callee, network, &running);
        }
        self.update_service_listeners(&mut bound).await;
    }

    /// Serves all that arrives on a workload's listener as calls of `caller`, until the result is
    /// dropped. The original destination of a connection names its target. This is cancel safe.
    ///
    /// # Errors
    /// The descriptor is not a TCP listener for IPv4, or the proxy is about to exit.
    pub async fn serve_workload(
        self: &Arc<Self>,
        listener: OwnedFd,
        caller: Identified,
    ) -> io::Result<WorkloadCalls> {
        let listener = check_listener(listener.into())?;
        let (proxy, (reply, added)) = (Arc::clone(self), oneshot::channel());
        tokio::spawn(async move {
            let key = match proxy.add_workload(listener, caller).await {
                Ok(key) => key,
                Err(error) => return drop(reply.send(Err(error))),
            };
            let (_keep, dropped) = oneshot::channel();
            let _ = reply.send(Ok(WorkloadCalls { _keep }));
            let _ = dropped.await;
            proxy.remove_workload(key).await;
        });
        added.await.map_err(io::Error::other)?
    }

    async fn add_workload(
        &self,
        socket: TcpListener,
        caller: Identified,
    ) -> io::Result<BindAddress> {
        let mut bound = self.bound.lock().await;
        let config = self.metrics.sources().config.clone();
        let is_serving = !self.is_draining.load(Ordering::Relaxed);
        let Some(sockets) = bound.services.as_mut().filter(|_| is_serving) else {
            return Err(io::Error::other("the node is not serving calls"));
        };
        let (key, copies) = sockets.add_workload(&socket, caller, &config)?;
        let (opened, close) = (vec![(key, copies)], Vec::new());
        self.send_changes(&bound, SocketChanges { opened, close })
            .await;
        Ok(key)
    }

    async fn remove_workload(&self, key: BindAddress) {
        let mut bound = self.bound.lock().await;
        if let Some(sockets) = &mut bound.services {
            sockets.remove_workload(key);
        }
        let (opened, close) = (Vec::new(), vec![key]);
        self.send_changes(&bound, SocketChanges { opened, close })
            .await;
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
        let config = self.metrics.sources().config.clone();
        let changes = bound.update_services(&config, &[]).await;
        self.send_changes(bound, changes).await;
        self.finish_service_update(bound);
    }

    async fn send_changes(&self, bound: &Bound, changes: SocketChanges) {
        let SocketChanges { opened, close } = changes;
        // Workers that are about to exit take no commands. The next process serves a new address.
        if (opened.is_empty() && close.is_empty()) || self.is_draining.load(Ordering::Relaxed) {
            return;
        }
        let config = self.metrics.sources().config.clone();
        let (snapshot, filters) = (Arc::new(self.snapshot(&config, bound)), Arc::default());
        self.apply_to_workers(&snapshot, &filters, opened, &close, &[])
            .await;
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
            reserved: ReservedPorts::default(),
            services: services.map(|options| ServiceSockets::new(options, workers, data_dir)),
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &BoundListener> {
        let services = self.services.iter().flat_map(ServiceSockets::active);
        self.declared.iter().chain(services)
    }

    pub(super) fn shared_ports(&self, config: &CompiledConfig) -> SharedPorts {
        let ports = self.services.as_ref().map(ServiceSockets::shared_ports);
        let mut ports = ports.unwrap_or_default();
        ports.reserved = self.reserved.clone();
        if let Some(services) = self
            .services
            .as_ref()
            .filter(|_| !config.services.is_empty())
        {
            services.reserve(&mut ports.reserved);
        }
        ports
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

fn callees(service: &ResourceName, instances: &[Option<Arc<str>>]) -> impl Iterator<Item = Callee> {
    instances.iter().map(|instance| Callee {
        service: service.clone(),
        instance: instance.clone(),
    })
}

/// Checks a descriptor that another process has passed in.
fn check_listener(socket: Socket) -> io::Result<TcpListener> {
    let is_usable = socket.is_listener().unwrap_or(false)
        && socket.domain()? == Domain::IPV4
        && socket.protocol()? == Some(Protocol::TCP);
    if !is_usable {
        let message = "the workload's socket for calls is not a TCP listener for IPv4";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    socket.set_nonblocking(true)?;
    // Accepted sockets would inherit it, and closing them would block the worker.
    socket.set_linger(None)?;
    Ok(socket.into())
}
